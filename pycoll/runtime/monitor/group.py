"""The trace of one communicator, and what its events leave unsaid: who the members are."""

import struct
import weakref
from collections import Counter
from dataclasses import dataclass, field

import numpy as np

from ... import _core
from . import clock
from .events import EVENT, SEND, SERIES, SUMS, TRANSFER
from .report import Failure, GroupReport

ALL = 1 << 62  # of a ring's records
_SERIES = struct.Struct(f"<{SERIES.itemsize - 8 * len(SUMS)}x{len(SUMS)}q")


@dataclass(eq=False)
class TracedGroup:
    """See GroupReport."""

    trace: _core.Trace
    id: str
    members: list[int]
    rank: int
    transport: str
    compression: _core.Compressor | None = None
    made: int = field(default_factory=clock.now)
    _exposed: int | None = None  # It stays at this once only a background thread uses the communicator.
    _next: tuple[int, int] = (0, 0)  # event and transfer that drain() comes to
    _kept: tuple[bytearray, bytearray] = field(default_factory=lambda: (bytearray(), bytearray()))

    def report(self, most: int = ALL) -> GroupReport:
        """With the last `most` events of the ring."""
        return self._report(self.trace.events(0, most)[0], self.trace.transfers(0, min(8 * most, ALL))[0])

    def drain(self, keep: bool) -> GroupReport:
        """With the events since the last call. keep: for history()."""
        events, next_event = self.trace.events(self._next[0], ALL)
        transfers, next_transfer = self.trace.transfers(self._next[1], ALL)
        self._next = next_event, next_transfer
        if keep:
            self._kept[0].extend(events)
            self._kept[1].extend(transfers)
        return self._report(events, transfers)

    def history(self) -> GroupReport:
        """With all that drain() has kept."""
        report = self._report(*map(bytes, self._kept))
        report.dropped = self._next[0] - len(report.events)
        return report

    def _report(self, events: bytes, transfers: bytes) -> GroupReport:
        state = self.trace.state()  # behind the events, so that it knows their codecs
        state.update(failure=Failure(*state["failure"]), under_way=np.frombuffer(state["under_way"], EVENT))
        state.update(events=np.frombuffer(events, EVENT), transfers=np.frombuffer(transfers, TRANSFER))
        return GroupReport(self.id, self.members, self.rank, self.transport, self.made, **state)

    def last_wire_bytes(self) -> int:
        """Of the collective that has just ended, whatever else was under way while it was waited for."""
        events = np.frombuffer(self.trace.events(0, 16)[0], EVENT)
        return int(events["wire_bytes"][events["kind"] < SEND][-1:].sum())

    def series(self) -> np.ndarray:
        """Of layout SERIES."""
        return np.frombuffer(self.trace.totals()[0], SERIES)

    def hide_waits(self) -> None:
        """From now on the program does not wait when this communicator's operations block."""
        self._exposed = int(self.series()["exposed"].sum())

    def add_to(self, sums: Counter[str], waited_for: Counter[int]) -> None:
        """All of SUMS, the bytes that lossless compression saved, and the nanoseconds until each rank had come."""
        if self.compression:
            sums["saved_bytes"] += self.compression.saved_bytes
        series, waited = self.trace.totals()
        for name, column in zip(SUMS, zip(*_SERIES.iter_unpack(series), strict=True), strict=False):
            sums[name] += self._exposed if name == "exposed" and self._exposed is not None else sum(column)
        for rank, spent in enumerate(memoryview(waited).cast("q")):
            if spent:
                waited_for[rank] += spent


#: By communicator, for codecs, which are given one.
traced_groups: weakref.WeakKeyDictionary[object, TracedGroup] = weakref.WeakKeyDictionary()
