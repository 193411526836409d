"""Detects and reports ranks and links that become slow during training."""

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from ...base.arguments import check_name, check_whole
from ...base.logger import log
from ...comm import Communicator, init
from ...errors import Error, InvalidArgument
from ...runtime.membership.confirmation import LOSSES, confirm
from ...runtime.membership.follower import follower_of
from ...runtime.messages.agreement import agreement
from ...runtime.messages.requests import announce
from ...runtime.monitor.journal import journal
from .links import Effort, Link, measure, tournament
from .odd_links import degraded_links
from .slow_ranks import SlowLinks, Slowness, SlowRanks, Window

SLOW = 0.7  # A link has degraded if it has less than this fraction of its initial bandwidth.
_MIN_BUSY_SECONDS = 1e-6  # seconds; the blocking calls of several threads may add up to more than the step
SURVEY_SECONDS = 1.0  # approximate time for measuring all links between hosts


class SlownessWatch:
    """Compares the ranks of synchronous training every few steps, and reports which became slow or recovered.

    ::

        optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters())
        pycoll.SlownessWatch(optimizer, comm=comm)  # all it takes

    It works for any torch optimizer of parameters on the CPU, under DistributedDataParallel as well: a rank is busy
    until its last gradient, and then waits until the optimizer can step. Time that it is blocked in any other of
    pycoll's calls counts as waiting too. In other programs, mark the end of each step yourself, and the calls of other
    libraries in which ranks wait::

        watch = pycoll.SlownessWatch(comm=comm)
        for x, y in batches:
            gradient = compute(x, y)
            with watch.waiting():
                MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, gradient)
            watch.step()

    A rank is slow if its median over a window of steps is far from the median of the ranks, measured in median absolute
    deviations, in two windows in a row. Links between hosts are measured at the beginning, for a second at most, and
    again when communication takes much longer than in the windows before: links with lower bandwidth are reported. Rank
    0 logs slowdowns and recoveries as warnings to the logger "pycoll".

    Construction is collective, and so is every `window`-th step: an allgather of 24 bytes on a communicator of its own.

    Args:
        optimizer: the optimizer to monitor; it keeps the watch alive.
        comm: the ranks, which take equally many steps; by default ``pycoll.init()``.
        window: steps from one comparison to the next, at least 3.
        on_slow: "warn", or "evict": the slow rank's step raises an Error, and the others continue as if it were lost.
            Eviction requires an optimizer with ``on_failure="continue"``.
        callback: called on every rank with a :class:`Slowness` each time that something has changed.

    Raises:
        InvalidArgument: an argument is invalid. A step raises it if no rank has waited in a window.
        MismatchError: ranks have different windows.
    """

    def __init__(
        self,
        optimizer: Any = None,
        comm: Communicator | None = None,
        *,
        window: int = 10,
        on_slow: str = "warn",
        callback: Callable[[Slowness], object] | None = None,
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, "SlownessWatch") as facts:
            facts["window"] = self._steps_per_window = check_whole("SlownessWatch", "window", window, 3)
            facts["on_slow"] = check_name("SlownessWatch", "on_slow", on_slow, ["warn", "evict"])
            parameters = [] if optimizer is None else _watched_parameters(optimizer)
            # The optimizer, if it survives lost ranks: the watch then follows its communicator.
            self._fault_tolerant_optimizer = optimizer if _survives_lost_ranks(optimizer) else None
            if on_slow == "evict" and not self._fault_tolerant_optimizer:
                raise InvalidArgument(
                    "SlownessWatch: on_slow is 'evict', wanted an optimizer with on_failure=\"continue\""
                )
        self._evicts_slow_ranks, self._callback = on_slow == "evict", callback
        self._reset_for(comm.dup())
        self._busy: list[float] = []  # seconds, by step of this window
        self._waited_seconds_by_step: list[float] = []
        self._waited_seconds = 0.0  # in this step
        self._step_began_at: float | None = None  # of this step; None before the first one
        self._last_gradient_at: float | None = None  # when the last gradient came
        self._first_parameter: Any = None  # The parameter that got this step's first gradient.
        self._journal, self._blocked_ns = journal(), 0
        self._handles = [p.register_post_accumulate_grad_hook(self._on_gradient) for p in parameters]
        if optimizer is not None:
            self._handles.append(optimizer.register_step_pre_hook(self._on_step))

    def _reset_for(self, comm: Communicator) -> None:
        """Restarts the comparison for the ranks of `comm`, which must be a communicator that only this watch uses."""
        self._comm, self._members = comm, comm.members
        self._hosts = comm.hosts
        names = [f"rank {comm.world_rank(rank)} on host {host}" for rank, host in enumerate(self._hosts)]
        self._rank_detector, self._link_detector = (
            SlowRanks(names, self._steps_per_window),
            SlowLinks(self._steps_per_window),
        )
        firsts = [rank for rank, host in enumerate(self._hosts) if host not in self._hosts[:rank]]
        self._probe_rounds = list(tournament(firsts))  # none on a single host
        self._baseline_links = self._measure_links()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Context manager for calls in which this rank waits for others. Their time does not count as busy time."""
        self._waited_seconds += self._take_blocked_seconds()
        begin = time.perf_counter()
        try:
            yield
        finally:
            self._waited_seconds += time.perf_counter() - begin
            self._take_blocked_seconds()

    def step(self) -> None:
        """Ends a step of this rank. Collective at the end of a window. Called by the optimizer, if there is one."""
        self._waited_seconds += self._take_blocked_seconds()
        now = time.perf_counter()
        if self._step_began_at is not None:  # The time before the first call is not a step.
            self._busy.append(max(now - self._step_began_at - self._waited_seconds, _MIN_BUSY_SECONDS))
            self._waited_seconds_by_step.append(self._waited_seconds)
        if len(self._busy) == self._steps_per_window or self._has_newcomers():
            self._compare_or_regroup()
            self._take_blocked_seconds()
            now = time.perf_counter()
        self._step_began_at, self._waited_seconds = now, 0.0

    def close(self) -> None:
        """Stops monitoring. Idempotent; collective in the same way as closing a communicator."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        self._comm.close()

    # Inside.

    def _take_blocked_seconds(self) -> float:
        """Returns the seconds that this rank was blocked in pycoll's operations since the last call."""
        before, self._blocked_ns = self._blocked_ns, self._journal.sums()["exposed"]
        return (self._blocked_ns - before) / 1e9

    def _on_gradient(self, parameter: Any) -> None:
        if self._first_parameter is None or parameter is self._first_parameter:  # A backward pass begins.
            self._first_parameter = parameter
            self._waited_seconds += self._take_blocked_seconds()
        self._last_gradient_at = time.perf_counter()

    def _on_step(self, *_: object) -> None:
        """Ends the step from the optimizer's pre-hook, when gradients have been averaged and so all ranks have
        arrived."""
        if self._last_gradient_at is not None:
            self._waited_seconds += time.perf_counter() - self._last_gradient_at
            self._last_gradient_at = self._first_parameter = None
            self._take_blocked_seconds()
        self.step()

    def _has_newcomers(self) -> bool:
        """Whether ranks have joined since the watch last switched communicators.

        A new rank's window of steps is not aligned with those of the older ranks, so all ranks then start a new window.
        """
        comm = follower_of(self._fault_tolerant_optimizer).comm() if self._fault_tolerant_optimizer else self._comm
        return not set(comm.members) <= set(self._members)

    def _compare_or_regroup(self) -> None:
        """Ends a window of steps: switches to a new communicator if the members have changed, and compares the ranks.

        The optimizer ensures that all ranks have the same communicator at this point.
        """
        if not self._fault_tolerant_optimizer:
            self._compare()
            return
        try:
            comm, newcomers = follower_of(self._fault_tolerant_optimizer).comm(), self._has_newcomers()
            if comm.members != self._members:
                self._comm.close()
                own = comm.dup()
                confirm(comm)  # Otherwise only some ranks would retry at the next step.
                self._reset_for(own)
            if not newcomers:
                self._compare()
        except LOSSES as loss:  # The optimizer will detect the loss in its next step.
            log.info("SlownessWatch: %s", loss)
        self._busy.clear()
        self._waited_seconds_by_step.clear()

    def _compare(self) -> None:
        busy = statistics.median(self._busy)
        mad = statistics.median(abs(seconds - busy) for seconds in self._busy)
        own_window = np.array([busy, mad, statistics.fmean(self._waited_seconds_by_step)])
        self._busy.clear()
        self._waited_seconds_by_step.clear()
        if self._comm.size == 1:
            return
        windows = [Window(*row) for row in self._comm.allgather(own_window).reshape(-1, 3).tolist()]
        if not any(window.waiting for window in windows):
            raise InvalidArgument(
                "SlownessWatch: no rank has reported its waiting time: pass the optimizer, or wrap the collectives "
                "in `with watch.waiting():`"
            )
        changed = self._rank_detector.compare(windows)
        if self._probe_rounds and (links := self._link_detector.compare(windows)):
            blamed = self._find_degraded_links() if links.slow else []
            if links.slow and not blamed:
                # The current time of communication becomes the baseline.
                self._link_detector = SlowLinks(self._steps_per_window)
            else:
                changed.append(links._replace(evidence="; ".join([links.evidence, *blamed])))
        for each in changed:
            if self._comm.rank == 0:
                log.warning("%s", each.evidence)
            if self._callback:
                self._callback(each)
            if self._evicts_slow_ranks and each.slow and each.rank == self._comm.rank:
                eviction = Error(f"SlownessWatch: this rank was evicted because {each.evidence}")
                announce(follower_of(self._fault_tolerant_optimizer).comm(), eviction)
                raise eviction

    def _find_degraded_links(self) -> list[str]:
        """Returns a message for each link that has less bandwidth than at the beginning. Collective.

        The list is empty if communication is slow for another reason, such as ranks sharing a core, or longer messages.
        """
        found: list[str] = []
        best: list[Link] = []
        for _ in range(2):  # the better one counts, since others may use the network, too
            now = self._measure_links()
            best = [old.best(new) for old, new in zip(best or now, now, strict=True)]
            found = degraded_links(self._baseline_links, best, SLOW, lambda rank: f"host {self._hosts[rank]}")
            if not found:
                break
        return found

    def _measure_links(self) -> list[Link]:
        return measure(
            self._comm,
            self._probe_rounds,
            Effort(min(0.1, SURVEY_SECONDS / max(1, len(self._probe_rounds))), limit=0.5),
        )


def _survives_lost_ranks(optimizer: Any) -> bool:
    """Whether the optimizer averages gradients in every step, and survives lost ranks."""
    if not getattr(optimizer, "goes_on", False):
        return False
    from ...optim.data_parallel import DataParallelOptimizer  # Without an optimizer the watch needs no torch.

    return isinstance(optimizer, DataParallelOptimizer)


def _watched_parameters(optimizer: Any) -> list[Any]:
    """Returns the parameters whose gradients mark the end of a rank's computation."""
    if not hasattr(optimizer, "register_step_pre_hook"):
        raise InvalidArgument(f"SlownessWatch: got optimizer {optimizer!r}, wanted a torch optimizer")
    trained = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
    device = next((p.device for p in trained if p.device.type != "cpu"), None)
    if device is not None:
        raise InvalidArgument(
            f"SlownessWatch: got parameters on {device}, wanted the CPU: a device's waiting time cannot be measured "
            "from the host; use waiting() and step(), with the device synchronized before each"
        )
    return trained


__all__ = ["Slowness", "SlownessWatch"]
