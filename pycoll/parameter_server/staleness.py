"""The staleness bound: the workers' clocks, which decide who may proceed. Nothing here communicates."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from ..base.arguments import check_whole
from ..errors import InvalidArgument


@dataclass(frozen=True)
class Mode:
    """A consistency mode: how far workers may be apart, and whether their gradients are averaged.

    `mode_of` and `bounded` make one.
    """

    name: str
    staleness: float  # pushes that a worker may be ahead of the slowest one without having to wait

    @property
    def averages(self) -> bool:
        """True if an update is the mean of one push of every worker; else each push is an update of its own."""
        return self.name == "sync"

    def __str__(self) -> str:
        return f"bounded(staleness={self.staleness})" if self.name == "bounded" else self.name


def bounded(staleness: int) -> Mode:
    """Returns the asynchronous mode in which a worker waits while more than `staleness` pushes ahead of the slowest.

    Stale synchronous parallel (Ho et al., NIPS 2013). With 0, workers run in lockstep, but each push is a separate
    update.
    """
    check_whole("bounded", "staleness", staleness, 0)
    return Mode("bounded", staleness)


def mode_of(mode: str | Mode) -> Mode:
    """Returns the Mode named "sync" or "async", or the given Mode itself. Raises InvalidArgument for anything else."""
    if isinstance(mode, Mode):
        return mode
    known = {"sync": Mode("sync", 0), "async": Mode("async", math.inf)}
    if not isinstance(mode, str) or mode not in known:
        raise InvalidArgument(
            f'ParameterServer: mode is {mode!r}, wanted "sync", "async" or pycoll.parameter_server.bounded(staleness)'
        )
    return known[mode]


class StalenessBound:
    """Tracks each worker's clock, which is the number of its pushes.

    A worker may pull or push only while it is at most `staleness` ahead of the slowest.
    So clocks never differ by more than staleness + 1, and what a worker reads lacks no push that is more than
    `staleness` behind its own clock.
    """

    def __init__(self, workers: Iterable[int], mode: Mode) -> None:
        self.mode = mode
        self.clocks = dict.fromkeys(workers, 0)
        self.left: set[int] = set()

    def lead(self, worker: int) -> int:
        """Returns how many pushes a worker is ahead of the slowest."""
        return self.clocks[worker] - self.lowest()

    def lowest(self) -> int:
        """Returns the clock of the slowest worker."""
        return min(self.clocks.values(), default=0)

    def admits(self, worker: int) -> bool:
        """Returns whether the worker may pull or push now."""
        return self.lead(worker) <= self.mode.staleness

    def slowest(self) -> list[int]:
        """Returns the workers with the lowest clock, for which the others wait."""
        lowest = self.lowest()
        return [worker for worker, clock in self.clocks.items() if clock == lowest]

    def advance(self, worker: int) -> None:
        """Counts a push of a worker that the bound admits."""
        assert self.admits(worker)
        self.clocks[worker] += 1

    def leave(self, worker: int) -> None:
        """Marks a worker as finished, and removes its clock so that no other worker waits for it.

        In mode "sync" the clock stays, since every update needs a push from every worker.
        """
        self.left.add(worker)
        if not self.mode.averages:
            del self.clocks[worker]

    def drop(self, worker: int) -> None:
        """Removes a lost worker, so that no worker waits for it, and mode "sync" averages the survivors' gradients."""
        self.left.add(worker)
        self.clocks.pop(worker, None)
