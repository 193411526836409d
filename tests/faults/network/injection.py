"""One fault in a job: its kind and the job's layout, drawn by a seed and an index."""

import functools
import random
from dataclasses import dataclass
from multiprocessing.util import Finalize
from typing import Literal

from support.namespaces import Hosts

from pycoll.runtime.environment.job_key import is_secure

from ..verdict import Verdict
from .job import FULL_MESH, Layout
from .kinds import HEALING, KINDS, happen
from .verdict import run, slowest_notice

MOST_HOSTS = 4
SMALL = 6  # ranks
SIZES = (3, 4), (5, SMALL), (SMALL + 1, FULL_MESH), (FULL_MESH + 1, 24)
# Large jobs take most of the CPU time. Default jobs get more of them, for the pairs that have no connection yet.
WEIGHTS = {"continue": (70, 24, 2, 4), "raise": (70, 16, 2, 12)}


@dataclass(frozen=True)
class NetworkInjection:
    seed: int
    index: int
    name: str
    layout: Layout

    @classmethod
    def draw(cls, seed: int, index: int) -> NetworkInjection:
        """The same one for the same numbers. Each kind comes once in as many indices as there are kinds."""
        draw = random.Random(f"{seed}:{index}")
        name = list(KINDS)[index % len(KINDS)]
        on_failure: Literal["raise", "continue"] = "raise" if name in HEALING and draw.random() < 0.35 else "continue"
        size = draw.randint(*draw.choices(SIZES, WEIGHTS[on_failure])[0])
        hosts = draw.randint(2, min(size, MOST_HOSTS))
        places = [*range(hosts), *(draw.randrange(hosts) for _ in range(size - hosts))]
        draw.shuffle(places)
        count = draw.choice((100, 100, 3000, 60_000 if size <= SMALL else 3000))
        heartbeat = 1.0 if on_failure == "continue" and draw.random() < 0.15 else None
        secure = draw.random() < 0.2 or is_secure()
        return cls(seed, index, name, Layout(places, count, heartbeat, secure, on_failure))

    def __str__(self) -> str:
        layout = self.layout
        heartbeat = f", PYCOLL_HEARTBEAT={layout.heartbeat:g}" if layout.heartbeat else ""
        settings = f"on_failure={layout.on_failure}, {'secure' if layout.secure else 'default'}{heartbeat}"
        return f"{self.seed}:{self.index} ({self.name}, ranks on hosts {layout.places}, {settings})"


def inject(soon: float, injection: NetworkInjection) -> Verdict:
    draw = random.Random(f"{injection.seed}:{injection.index}:faults")
    job, kind, text = run(_hosts(), injection.layout, lambda job: happen(injection.name, job, draw), soon)
    return Verdict(injection, kind, text, slowest_notice(job))


@functools.cache
def _hosts() -> Hosts:
    """Kept until this worker ends, since making them takes seconds on a busy machine."""
    hosts = Hosts(MOST_HOSTS).__enter__()
    Finalize(None, hosts.__exit__, exitpriority=0)
    return hosts
