"""What each rank of `pycoll check` measures of itself, while all others do the same, and who is odd."""

import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from ...elastic.slowness.odd_links import below
from ...elastic.slowness.outliers import usual_speed
from ...runtime.environment.cgroup import memory_limits
from .. import machine

SIDE, MATRICES = 64, 32  # BLAS multiplies matrices as small as these on one thread, as ranks do that share a machine
COPIED = 32 << 20  # bytes: more than a core's own caches hold
ATTEMPTS = 3  # of which the best counts
SLOW = 0.7  # of the median: what others would have to wait for
LITTLE = 0.25  # of the median of free memory


class Figures(NamedTuple):
    """compute: float32 operations a second. core: the part of a core that it had for them. copy: bytes a second that it
    reads, and writes as well. free: bytes of memory that its host, or its control group, has left."""

    compute: float
    core: float
    copy: float
    free: float

    def best(self, other: Figures) -> Figures:
        """Of two measurements of the same rank."""
        quicker = max(self, other)  # with the part of a core that goes with it
        return quicker._replace(copy=max(self.copy, other.copy), free=max(self.free, other.free))


def measure(comm: Any, seconds: float) -> list[Figures]:
    """Of all ranks, in order. Collective. seconds: for one attempt at one figure."""
    x = np.full((MATRICES, SIDE, SIDE), 1 / SIDE, np.float32)
    product = np.empty_like(x)
    source, target = np.ones(COPIED, np.uint8), np.ones(COPIED, np.uint8)
    comm.barrier()
    multiplied, core = most_often(lambda: np.matmul(x, x[0], out=product), seconds)
    comm.barrier()
    copied, _ = most_often(lambda: np.copyto(target, source), seconds / 2)
    mine = [multiplied * 2 * MATRICES * SIDE**3, core, copied * COPIED, free_memory()]
    return [Figures(*row) for row in comm.allgather(np.array(mine)).reshape(-1, len(mine)).tolist()]


def most_often(work: Callable[[], object], seconds: float) -> tuple[float, float]:
    """Calls a second in the best of several stretches of time, and the part of a core that it had then.

    A stretch is longer than the periods in which a control group, or the scheduler, deals out time: who is kept from
    its core is slow in all of them, as it would be in training.
    """
    work()
    found = []
    for _ in range(ATTEMPTS):
        begin, used, calls = time.perf_counter(), time.thread_time(), 0
        while (taken := time.perf_counter() - begin) < seconds:
            work()
            calls += 1
        found.append((calls / taken, (time.thread_time() - used) / taken))
    return max(found)


def free_memory() -> float:
    return float(min([machine.meminfo("MemAvailable"), *(limit - used for limit, used in memory_limits())]))


def are_even(figures: Sequence[Figures]) -> bool:
    """True if no rank is slow. Where one is, it may still not be odd, as long as all figures are far apart."""
    each = [[f.compute for f in figures], [f.copy for f in figures]]
    return all(min(speeds) >= SLOW * usual_speed(speeds).middle for speeds in each)


def odd_ranks(figures: Sequence[Figures], hosts: Sequence[str]) -> list[str]:
    """A sentence for each figure of a rank or host that is odd."""
    median = "the median" if len(figures) > 2 else "the other"
    found = []
    for rank, (speed, middle) in below(dict(enumerate(f.compute for f in figures)), SLOW).items():
        core = figures[rank].core
        why = f"; it had {core:.0%} of a core" if core < 0.9 else ""
        evidence = f"{speed / middle:.2g} of {median} ({speed / 1e9:.3g} against {middle / 1e9:.3g} GFLOP/s)"
        found.append(f"rank {rank} on host {hosts[rank]} computes at {evidence}{why}")
    for rank, (speed, middle) in below(dict(enumerate(f.copy for f in figures)), SLOW).items():
        evidence = f"{speed / middle:.2g} of {median} ({speed / 1e9:.3g} against {middle / 1e9:.3g} GB/s)"
        found.append(f"rank {rank} on host {hosts[rank]} copies memory at {evidence}")
    left = {host: f.free for host, f in zip(hosts, figures, strict=True)}
    for host, (free, middle) in below(left, LITTLE).items():
        found.append(
            f"host {host} has {free / 2**30:.2g} GiB of memory left, where the others have {middle / 2**30:.2g}"
        )
    return found
