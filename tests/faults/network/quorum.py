"""Which ranks must continue, by docs/failure-detection.md. It tries every subset, and shares no code with pycoll."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations, permutations


@dataclass(frozen=True)
class Damage:
    """What is wrong with processes and network from a moment on."""

    since: float
    dead: frozenset[int] = frozenset()
    stopped: frozenset[int] = frozenset()
    cuts: frozenset[tuple[int, int]] = frozenset()  # What the first host sends to the second is dropped.

    @property
    def whole(self) -> bool:
        """Whether all that live hear each other."""
        return not self.cuts and not self.stopped


def quorums(members: Sequence[int], places: Sequence[int], damage: Damage) -> list[list[int]]:
    """The sets of members that may go on, and to which none can be added.

    members: processes, in the order of their ranks. places: the host of each process.
    """

    def connected(some: Sequence[int]) -> bool:
        return not any((places[one], places[other]) in damage.cuts for one, other in permutations(some, 2))

    def enough(some: Sequence[int]) -> bool:
        # Only a host that can be reached tells that a process is dead.
        others_dead = all(each in damage.dead and connected([*some, each]) for each in members if each not in some)
        return 2 * len(some) + (members[0] in some) > len(members) or others_dead

    running = [each for each in members if each not in damage.dead | damage.stopped]
    found: list[list[int]] = []
    for size in range(len(running), 0, -1):
        for some in combinations(running, size):
            if connected(some) and enough(some) and not any(set(some) < set(larger) for larger in found):
                found.append(list(some))
    return found
