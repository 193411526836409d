"""The trace of one communicator, together with what its events do not record, such as the members."""

import struct
import weakref
from collections import Counter
from dataclasses import dataclass, field

import numpy as np

from ... import _core
from . import clock
from .events import EVENT, SEND, SERIES, SUMS, TRANSFER
from .report import Failure, GroupReport

ALL = 1 << 62  # a count that selects all of a ring's records
_SERIES_SUMS_STRUCT = struct.Struct(f"<{SERIES.itemsize - 8 * len(SUMS)}x{len(SUMS)}q")


@dataclass(eq=False)
class TracedGroup:
    """A communicator's trace and identity, from which its GroupReports are made. GroupReport describes the fields."""

    trace: _core.Trace
    id: str
    members: list[int]
    rank: int
    transport: str
    compression: _core.Compressor | None = None
    made: int = field(default_factory=clock.now)
    _exposed: int | None = None  # frozen once only a background thread uses the communicator
    _next: tuple[int, int] = (0, 0)  # the next event and transfer for drain()
    _kept: tuple[bytearray, bytearray] = field(default_factory=lambda: (bytearray(), bytearray()))

    def report(self, most: int = ALL) -> GroupReport:
        """Returns a report with the last `most` events in the trace's ring buffer."""
        return self._make_report(self.trace.events(0, most)[0], self.trace.transfers(0, min(8 * most, ALL))[0])

    def drain(self, keep: bool) -> GroupReport:
        """Returns a report with the events since the last call. keep: also store them for history()."""
        events, next_event = self.trace.events(self._next[0], ALL)
        transfers, next_transfer = self.trace.transfers(self._next[1], ALL)
        self._next = next_event, next_transfer
        if keep:
            self._kept[0].extend(events)
            self._kept[1].extend(transfers)
        return self._make_report(events, transfers)

    def history(self) -> GroupReport:
        """Returns a report with all events that drain() has stored."""
        report = self._make_report(*map(bytes, self._kept))
        report.dropped = self._next[0] - len(report.events)
        return report

    def _make_report(self, events: bytes, transfers: bytes) -> GroupReport:
        state = self.trace.state()  # read after the events, so that it has their codecs
        state.update(failure=Failure(*state["failure"]), under_way=np.frombuffer(state["under_way"], EVENT))
        state.update(events=np.frombuffer(events, EVENT), transfers=np.frombuffer(transfers, TRANSFER))
        return GroupReport(self.id, self.members, self.rank, self.transport, self.made, **state)

    def last_wire_bytes(self) -> int:
        """Returns the bytes sent by the collective that has just ended, without those of concurrent operations."""
        events = np.frombuffer(self.trace.events(0, 16)[0], EVENT)
        return int(events["wire_bytes"][events["kind"] < SEND][-1:].sum())

    def series(self) -> np.ndarray:
        """Returns the running totals of operations, one SERIES row for each kind, algorithm, codec and size class."""
        return np.frombuffer(self.trace.totals()[0], SERIES)

    def hide_waits(self) -> None:
        """Stops counting this communicator's blocking time as exposed time, which is time that the program waits."""
        self._exposed = int(self.series()["exposed"].sum())

    def add_to(self, sums: Counter[str], waited_for: Counter[int]) -> None:
        """Adds this communicator's running totals to the two counters.

        sums: gets each total named in SUMS, and "saved_bytes", the bytes that lossless compression saved.
        waited_for: gets, by rank, the nanoseconds spent waiting for that rank to arrive.
        """
        if self.compression:
            sums["saved_bytes"] += self.compression.saved_bytes
        series, waited = self.trace.totals()
        for name, column in zip(SUMS, zip(*_SERIES_SUMS_STRUCT.iter_unpack(series), strict=True), strict=False):
            sums[name] += self._exposed if name == "exposed" and self._exposed is not None else sum(column)
        for rank, spent in enumerate(memoryview(waited).cast("q")):
            if spent:
                waited_for[rank] += spent


#: Each communicator's group, for codecs, which are only given the communicator.
traced_groups: weakref.WeakKeyDictionary[object, TracedGroup] = weakref.WeakKeyDictionary()
