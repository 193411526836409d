"""A rank's journal: the traces of its communicators, its training steps, and the values that the program records."""

import logging
import os
import socket
import sys
import sysconfig
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ...base.logger import log
from ...errors import InvalidArgument
from . import clock
from .events import ALL_SUMS, SPAN_SUMS, Span, as_dicts, describe
from .group import ALL, TracedGroup
from .report import PROGRAM, RECENT_STEPS, GroupReport, Report

_KEPT_CLOSED_GROUPS = 8  # communicators whose events are kept after their end
_KEPT_STEPS = 100_000  # whose ends are kept
_HISTORY_BYTES = 32 << 20  # of events, for a timeline
_KEPT_SPANS, _SPAN_BYTES = 4000, 256  # the spans kept without a timeline, and the approximate size of one
_LIBRARY_PATH_PREFIXES = (
    f"{Path(__file__).parents[2]}/",
    sysconfig.get_path("stdlib"),
    sysconfig.get_path("purelib"),
    "<frozen",
)


class Journal:
    """One rank's communicator traces, training steps and user-recorded values. It is thread-safe."""

    def __init__(self) -> None:
        self.job, self.rank, self.size, self.generation = "", 0, 0, 0
        self.lost: frozenset[int] = frozenset()  # the members that any of its communicators has lost
        self.error = ""  # the exception that ends the rank
        self.groups: list[TracedGroup] = []  # replaced, never changed
        self.steps, self.step_ends = 0, deque[int](maxlen=_KEPT_STEPS)
        self.is_joining = False  # It is about to join a job, and does not have its rank and step count yet.
        self.marks_steps = False  # The program marks steps itself, so optimizers' steps are not counted.
        self.after_step: list[Callable[[], None]] = []
        self.values: dict[str, float] = {}
        self.systems: weakref.WeakSet[Any] = weakref.WeakSet()  # whose stats() go into metrics
        self.ranges: list[Any] = []  # of torch's profiler
        self.keeps_history = False
        self.began = clock.now()
        self.before_training: dict[str, Any] | None = None  # sums() at the end of the first step
        self._thread = threading.main_thread().ident or 0
        self._lock = threading.RLock()
        self._history_bytes_left = _HISTORY_BYTES
        self._closed_group_reports: list[GroupReport] = []  # history of groups that are forgotten
        self._sums = Counter(dict.fromkeys(ALL_SUMS, 0))  # of the forgotten groups, and of all spans
        self._wait_time_by_rank = Counter[int]()
        self._max_wire_nanoseconds = 0
        self._spans = deque[Span](maxlen=_KEPT_SPANS)
        self._history_spans: list[Span] = []

    def add(self, group: TracedGroup, job: str) -> None:
        """Adds a communicator's trace. The journal's job id and rank are those of the largest communicator."""
        with self._lock:
            if not self.groups:
                self.began = group.made
            if len(group.members) > self.size:
                self.job, self.rank, self.size = job, group.rank, len(group.members)
            if forgotten := [each for each in self.groups if each.trace.closed][:-_KEPT_CLOSED_GROUPS]:
                self.drain()
            for each in forgotten:
                each.add_to(self._sums, self._wait_time_by_rank)
                self._closed_group_reports += (
                    [each.history()] if self.keeps_history and self._history_bytes_left > 0 else []
                )
            self.groups = [*(each for each in self.groups if each not in forgotten), group]

    def add_span(self, span: Span) -> None:
        """Records a finished codec span. It is ignored before the first communicator exists, when timing starts."""
        if not self.groups:
            return
        with self._lock:
            self._sums[SPAN_SUMS[span.phase]] += span.processor
            self._spans.append(span)
            if self.keeps_history and self._history_bytes_left > 0:
                self._history_spans.append(span)
                self._history_bytes_left -= _SPAN_BYTES

    def spans(self) -> list[Span]:
        """Returns the most recent codec spans, which are intervals of codec work in Python."""
        with self._lock:
            return list(self._spans)

    def step(self) -> None:
        """Records the end of a training step, and runs the callbacks in `after_step`."""
        self.step_ends.append(clock.now())
        self.steps += 1
        if self.before_training is None:
            self.before_training = self.sums()
        for call in self.after_step:
            call()

    def sums(self) -> dict[str, Any]:
        """Returns this rank's running totals over all its communicators.

        The keys are the names in SUMS, the values of SPAN_SUMS, "saved_bytes", "elapsed" (nanoseconds since the first
        communicator was created), and "waited_for" (a list of (rank, nanoseconds spent waiting for it)).
        """
        with self._lock:
            sums, waited_for = self._sums.copy(), self._wait_time_by_rank.copy()
            for group in self.groups:
                group.add_to(sums, waited_for)
        return {**sums, "elapsed": clock.now() - self.began, "waited_for": list(waited_for.items())}

    def rising_wire(self, nanoseconds: int) -> int:
        """Returns the largest `nanoseconds` given so far, so that the exported counter of wire time never decreases.

        The raw value can decrease, since it is a difference of sums that are not updated together.
        """
        with self._lock:
            self._max_wire_nanoseconds = max(self._max_wire_nanoseconds, nanoseconds)
            return self._max_wire_nanoseconds

    @property
    def drains(self) -> bool:
        """Whether a timeline or the debug log needs every event.

        If so, drain() must be called before the traces' ring buffers overflow.
        """
        return self.keeps_history or log.level == logging.DEBUG

    def drain(self) -> None:
        """Moves new events into the history and the debug log."""
        with self._lock:
            for group in self.groups if self.drains else ():
                new = group.drain(self.keeps_history and self._history_bytes_left > 0)
                self._history_bytes_left -= new.events.nbytes + new.transfers.nbytes
                if log.level == logging.DEBUG:
                    _log(new)

    def report(self, most: int = ALL) -> Report:
        """Returns a report with at most `most` events of each communicator."""
        return self._make_report([group.report(most) for group in self.groups], RECENT_STEPS + 1)

    def history(self) -> Report:
        """Returns a report with all events stored for a timeline, or else with the events in the ring buffers."""
        with self._lock:
            self.drain()
            groups = [group.history() if self.keeps_history else group.report() for group in self.groups]
            spans = list(self._history_spans if self.keeps_history else self._spans)
        report = self._make_report([*self._closed_group_reports, *groups], ALL)
        report.clock, report.ranges = clock.identity(), [*self.ranges, *map(self._range_of, spans)]
        return report

    def _range_of(self, span: Span) -> list[Any]:
        row = PROGRAM if span.thread == self._thread else f"thread {span.thread}"
        return [span.phase, "codec", row, span.begin, span.end, {"codec": span.codec_name}]

    def _make_report(self, groups: list[GroupReport], steps: int) -> Report:
        ends = self.step_ends
        last = list(ends) if steps >= len(ends) else [ends[i] for i in range(-steps, 0)]
        origin = self.job, self.rank, socket.gethostname(), os.getpid(), self.generation
        moment = clock.now(), time.time_ns()
        return Report(*origin, *moment, self._program_location(), self.error, self.steps, last, self.sums(), groups)

    def _program_location(self) -> str:
        """Returns "file:line" of the innermost frame of the rank's thread outside libraries; "" if there is none."""
        frame = sys._current_frames().get(self._thread)
        while frame and frame.f_code.co_filename.startswith(_LIBRARY_PATH_PREFIXES):
            frame = frame.f_back
        return f"{frame.f_code.co_filename.rpartition('/')[2]}:{frame.f_lineno}" if frame else ""


def _log(group: GroupReport) -> None:
    for event, fields in zip(group.events, as_dicts(group.events, group.codecs, group.transport), strict=True):
        took = (fields["ended"] - fields["started"]) * 1e6
        more = {"fields": {"comm": group.id, **fields}}
        log.debug("%s: %s in %.0f µs on %s", describe(event), fields["outcome"], took, group.id, extra=more)


_thread_state = threading.local()
_process_journal = Journal()


def journal() -> Journal:
    """Returns the journal of the calling rank."""
    return getattr(_thread_state, "journal", _process_journal)


def is_thread() -> bool:
    """Whether the calling rank is a thread, as in pycoll.loopback, and not a whole process."""
    return hasattr(_thread_state, "journal")


def begin_thread() -> None:
    """Makes the calling thread a rank, with a journal of its own."""
    _thread_state.journal = Journal()
    _thread_state.journal._thread = threading.get_ident()


def _reset_after_fork() -> None:
    global _process_journal
    _process_journal = Journal()


os.register_at_fork(after_in_child=_reset_after_fork)


def record(**values: Any) -> None:
    """Adds custom values to this rank's metrics: ``record(accuracy=0.97)``. Each is kept until recorded again.

    Raises InvalidArgument if a value is neither a number nor a one-element array.
    """
    for name, value in values.items():
        try:
            journal().values[name] = float(value.item() if hasattr(value, "item") else value)
        except TypeError, ValueError, RuntimeError:
            raise InvalidArgument(f"record: rank {journal().rank} got {name}={value!r}, wanted one number") from None


def step(**values: Any) -> None:
    """Marks the end of a training step on this rank. values: as for :func:`record`.

    Steps of the torch optimizer are counted automatically until this function is first called.
    """
    record(**values)
    own = journal()
    counted = len(own.step_ends) == 1 and not own.marks_steps  # by an optimizer, just before
    own.marks_steps = True
    if not counted:
        own.step()
