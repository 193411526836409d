"""Measures the compute and memory of all ranks of `pycoll check` at the same time, and finds the outliers."""

import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from ...elastic.slowness.odd_links import below
from ...elastic.slowness.outliers import usual_speed
from ...runtime.environment.cgroup import memory_limits
from .. import machine

SIDE, MATRICES = 64, 32  # BLAS multiplies such small matrices on one thread, like ranks that share a machine.
COPIED = 32 << 20  # bytes: more than a core's own caches hold
ATTEMPTS = 3  # The best attempt counts.
SLOW = 0.7  # A rank below this fraction of the median speed would keep the others waiting.
LOW_MEMORY = 0.25  # A host below this fraction of the median free memory is an outlier.


class Figures(NamedTuple):
    """The measurements of one rank.

    compute: float32 operations per second.
    core: the share of a CPU core that the rank got during the compute measurement.
    copy: bytes of memory copied per second.
    free: bytes of memory that the rank's host, or its cgroup, has left.
    """

    compute: float
    core: float
    copy: float
    free: float

    def best(self, other: Figures) -> Figures:
        """Returns the best figures of two measurements of the same rank."""
        quicker = max(self, other)  # The share of a core stays with its compute figure.
        return quicker._replace(copy=max(self.copy, other.copy), free=max(self.free, other.free))


def measure(comm: Any, seconds: float) -> list[Figures]:
    """Measures compute and memory on all ranks at once, and returns the results in rank order. Collective.

    seconds: the duration of each attempt at measuring compute. An attempt at measuring copies takes half as long.
    """
    x = np.full((MATRICES, SIDE, SIDE), 1 / SIDE, np.float32)
    product = np.empty_like(x)
    source, target = np.ones(COPIED, np.uint8), np.ones(COPIED, np.uint8)
    comm.barrier()
    multiplied, core = best_rate(lambda: np.matmul(x, x[0], out=product), seconds)
    comm.barrier()
    copied, _ = best_rate(lambda: np.copyto(target, source), seconds / 2)
    mine = [multiplied * 2 * MATRICES * SIDE**3, core, copied * COPIED, free_memory()]
    return [Figures(*row) for row in comm.allgather(np.array(mine)).reshape(-1, len(mine)).tolist()]


def best_rate(work: Callable[[], object], seconds: float) -> tuple[float, float]:
    """Returns the calls per second in the best of several attempts, and the share of a core that the thread had then.

    An attempt outlasts the scheduling period of a cgroup or the kernel. So a throttled rank is slow in all attempts, as
    it would be in training.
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
    """Returns whether every rank computes and copies at least SLOW times as fast as the typical rank.

    This is stricter than odd_ranks(), which may report no outlier if all ranks' speeds are far apart.
    """
    each = [[f.compute for f in figures], [f.copy for f in figures]]
    return all(min(speeds) >= SLOW * usual_speed(speeds).middle for speeds in each)


def odd_ranks(figures: Sequence[Figures], hosts: Sequence[str]) -> list[str]:
    """Returns a sentence for each rank that computes or copies unusually slowly, and each host low on memory."""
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
    for host, (free, middle) in below(left, LOW_MEMORY).items():
        found.append(
            f"host {host} has {free / 2**30:.2g} GiB of memory left, where the others have {middle / 2**30:.2g}"
        )
    return found
