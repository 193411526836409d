"""One fault: its kind, its moment and its victim, all drawn by a seed and an index."""

import json
import random
from dataclasses import dataclass, replace

from .kinds import KINDS, Kind
from .workload import CALLS

MOST_RANKS = 4
SIZES = (64, 12_000, 240_000, 3_000_000)  # Half of these bytes make short calls, which take other paths.


@dataclass(frozen=True)
class Injection:
    """moment: "before" operations, "between" them, "inside" one, "beside" one that this thread does not wait for, while
    "grouping", after the "last" one, or while "closing"."""

    seed: int
    index: int
    name: str
    moment: str
    size: int
    victim: int
    steps: int  # operations before it
    delay: float  # seconds until another thread does it
    call: str = ""  # If one is named, ranks repeat only this call, on arrays of `nbytes`.
    nbytes: int = 0

    @classmethod
    def draw(cls, seed: int, index: int) -> Injection:
        """The same one for the same numbers. Each kind comes once in as many indices as there are kinds."""
        draw = random.Random(f"{seed}:{index}")
        name = list(KINDS)[index % len(KINDS)]
        moments = ["before", "between"]
        if KINDS[name].sudden:
            moments += ["inside", "inside", "grouping", "closing"]
        if not KINDS[name].meanwhile:
            moments += ["beside", "last"]
        moment = draw.choice(moments)
        size = draw.randint(2, MOST_RANKS)
        steps = 0 if moment == "before" else draw.randint(1, 5)
        return cls(seed, index, name, moment, size, draw.randrange(size), steps, draw.uniform(0, 0.02))

    @classmethod
    def on_hosts(cls, hosts: int, each: int, seed: int, index: int) -> Injection:
        """For hosts of `each` ranks. Odd indices go through the kinds, and even ones kill inside each call in turn."""
        draw, turn = random.Random(f"{seed}:{index}:hosts"), index // 2
        # A host's lowest rank carries its traffic to the other hosts, so it is the victim more than half of the time.
        victim = each * draw.randrange(hosts) + draw.choice([0, draw.randrange(each)])
        drawn = replace(cls.draw(seed, turn), index=index, size=hosts * each, victim=victim)
        if index % 2:
            return drawn
        lap, call = divmod(turn, len(CALLS))
        nbytes = SIZES[(lap + call) % len(SIZES)]
        return replace(drawn, name="kill", moment="inside", call=CALLS[call], nbytes=nbytes)

    @classmethod
    def at(cls, place: str) -> Injection:
        """The one that "SEED:INDEX" stands for, or the JSON of all its fields."""
        if place.startswith("{"):
            return cls(**json.loads(place))
        seed, _, index = place.partition(":")
        return cls.draw(int(seed), int(index))

    @property
    def kind(self) -> Kind:
        return KINDS[self.name]

    @property
    def ending(self) -> bool:
        """Whether the others want nothing more from the victim, and may end without a word."""
        return self.moment in ("last", "closing")

    def operations(self) -> random.Random:
        """What ranks draw their operations from: the same on all."""
        return random.Random(f"{self.seed}:{self.index}:operations")

    @property
    def place(self) -> str:
        """What draws it again."""
        return f"{self.seed}:{self.index}"

    def __str__(self) -> str:
        call = f" {self.call} of {self.nbytes} bytes" if self.call else ""
        return f"{self.place} ({self.name}, {self.moment}{call}, on rank {self.victim} of {self.size})"
