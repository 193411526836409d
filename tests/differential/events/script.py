"""The sources of all ranks while they are written."""

from dataclasses import dataclass
from itertools import count

from ..operands import Dice
from ..program import Setting, block, listing

Code = list[list[str]]  # It holds the lines of each rank.

_STORES = {"file": 5, "minimal": 3, "complete": 2}
_VARIABLES = {"GLOO_SOCKET_IFNAME": "lo,lo", "GLOO_DEVICE_TRANSPORT": "TCP", "TORCH_GLOO_LAZY_INIT": "0"}


@dataclass
class Program:
    name: str
    scenes: list[str]
    sources: list[str]
    exit_codes: list[int] | None  # Without them, the ranks stay for the next program.

    def __str__(self) -> str:
        return listing(self.sources)


class Script:
    """A scene finds a default group without open messages, and leaves one behind. It calls its group `g`."""

    def __init__(self, dice: Dice, setting: Setting) -> None:
        self.dice, self.size, self.backend = dice, setting.size, setting.backend
        self.ranks = list(range(self.size))
        self.scene, self.exit_codes = "", None
        self.lines: Code = self.empty()
        self._numbers, self._is_world = count(1), True

    def empty(self) -> Code:
        return [[] for _ in self.ranks]

    def number(self) -> int:
        """It is unique in the program, and serves for names and data."""
        return next(self._numbers)

    def tag(self) -> int:
        """Gloo's monitored barrier sends messages whose tag is the count of collectives, so these are higher."""
        return 100_000 + self.number()

    def note(self, value: str, what: str = "result") -> str:
        return f"note('{self.scene}.{what} {self.number()}', {value})"

    def length(self) -> int:
        return self.dice.weighted({1: 30, 7: 30, 1000: 25, 20000: 12, 300000: 3})

    def shuffled(self, items) -> list:
        return self.dice.sample(list(items), len(items))

    def others(self, rank: int) -> list[int]:
        return [other for other in self.ranks if other != rank]

    def on(self, rank: int, *lines: str) -> None:
        self.lines[rank] += lines

    def on_all(self, *lines: str) -> None:
        self.add([list(lines)] * self.size)

    def add(self, code: Code) -> None:
        for rank, lines in enumerate(code):
            self.on(rank, *lines)

    def define(self, name: str, code: Code) -> None:
        self.add([block(f"def {name}(*_)", lines or ["pass"]) for lines in code])

    def in_turn(self, *lines: str) -> None:
        """Each rank starts only when the one before has finished, so the lines must not wait for a peer."""
        order = self.shuffled(self.ranks)
        for index, rank in enumerate(order):
            self.on(rank, *(f"hear({r})" for r in order[:index][-1:]), *lines)
            self.on(rank, *(f"tell({r})" for r in order[index + 1 :][:1]))

    def take_world(self) -> None:
        self._is_world = True
        self.on_all("g = dist.group.WORLD")

    def take_group_to_destroy(self) -> None:
        self.take_world() if self.dice.chance(0.5) else self.make_group()

    def make_group(self, **variables: str) -> None:
        self._is_world = False
        self.on_all(*self._with_variables("g = dist.new_group(timeout=LONG)", variables), "meet()")

    def destroy(self) -> str:
        return f"dist.destroy_process_group({'' if self._is_world else 'g'})"

    def restore_world(self) -> None:
        if self._is_world:
            self.on_all(*self._with_variables(f"init('{self.dice.weighted(_STORES)}')", {}))

    def _with_variables(self, line: str, variables: dict[str, str]) -> list[str]:
        variables = {name: value for name, value in _VARIABLES.items() if self.dice.chance(0.1)} | variables
        return block(f"with variables({variables})", [line]) if variables else [line]
