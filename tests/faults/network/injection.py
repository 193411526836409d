"""One fault in a job that goes on: its kind and the job's layout, drawn by a seed and an index."""

from __future__ import annotations

import functools
import random
from dataclasses import dataclass
from multiprocessing.util import Finalize

from support.namespaces import Hosts

from ..verdict import Verdict
from .job import Layout
from .kinds import KINDS, happen
from .verdict import run, slowest_notice

MOST_HOSTS = 4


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
        size = draw.randint(3, 6)
        hosts = draw.randint(2, min(size, MOST_HOSTS))
        places = [*range(hosts), *(draw.randrange(hosts) for _ in range(size - hosts))]
        draw.shuffle(places)
        layout = Layout(places, draw.choice((100, 100, 3000, 60_000)), 1.0 if draw.random() < 0.15 else None)
        return cls(seed, index, list(KINDS)[index % len(KINDS)], layout)

    def __str__(self) -> str:
        heartbeat = f", PYCOLL_HEARTBEAT={self.layout.heartbeat:g}" if self.layout.heartbeat else ""
        return f"{self.seed}:{self.index} ({self.name}, ranks on hosts {self.layout.places}{heartbeat})"


def inject(soon: float, injection: NetworkInjection) -> Verdict:
    draw = random.Random(f"{injection.seed}:{injection.index}:faults")
    job, kind, text = run(_hosts(), injection.layout, lambda job: happen(KINDS[injection.name], job, draw), soon)
    return Verdict(injection, kind, text, slowest_notice(job))


@functools.cache
def _hosts() -> Hosts:
    """Kept until this worker ends, since making them takes seconds on a busy machine."""
    hosts = Hosts(MOST_HOSTS).__enter__()
    Finalize(None, hosts.__exit__, exitpriority=0)
    return hosts
