"""A rank's report of its state at one moment, for `pycoll top`, flight records and timelines."""

import json
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from .events import EVENT, TRANSFER

# What counts as recent: the last steps, or the last events if steps are not known, and at least these nanoseconds.
RECENT_STEPS, _RECENT_EVENTS, _RECENT = 3, 8, 100_000_000
NEWS = 1_000_000_000  # nanoseconds for which a failure is recent, even if the program has continued
PROGRAM = "program"  # the row of spans on the rank's own thread
_MARKS = ("version", "crc32")
_ARRAYS = {"events": EVENT, "under_way": EVENT, "transfers": TRANSFER}


class Failure(NamedTuple):
    """A communicator's last failure. culprit: -1 if none was named. at: 0 if there was no failure."""

    sentence: str
    culprit: int
    fatal: bool
    at: int


@dataclass
class GroupReport:
    """One communicator's part of a report.

    id: the same on all its ranks. rank: this one among `members`. begun: the collectives so far. made: when it was
    created. dropped: the number of events that were lost.
    """

    id: str
    members: list[int]
    rank: int
    transport: str
    made: int
    begun: int
    dropped: int
    queued: int
    codecs: list[str]
    failure: Failure
    events: np.ndarray
    under_way: np.ndarray
    transfers: np.ndarray


@dataclass
class Report:
    """One rank's state at one moment.

    now, wall: clock.now(), and nanoseconds since 1970. place: where the main thread is, "train.py:88". error: the
    exception that ends the rank. steps: their number. step_ends: when the last ones ended. sums: Journal.sums(). clock:
    clock.identity(). reference: the clock that `samples` compare this one with. ranges: the events of torch's profiler,
    and the codec spans, which have a dict of arguments as an extra item.
    """

    job: str
    rank: int
    host: str
    pid: int
    generation: int
    now: int
    wall: int
    place: str
    error: str
    steps: int
    step_ends: list[int]
    sums: dict[str, Any]
    groups: list[GroupReport]
    clock: str = ""
    reference: str = ""
    samples: list[Any] = field(default_factory=list)
    ranges: list[Any] = field(default_factory=list)

    def recent(self) -> Report:
        """Returns a copy with only the recent events.

        These cover the last three steps, at least 0.1 s, and any recent failure.
        """
        ends = [group.events["ended"] for group in self.groups]
        last = sorted(end for each in ends for end in each[-_RECENT_EVENTS:].tolist())[-_RECENT_EVENTS:]
        if not last:
            return self
        marks = self.step_ends[-RECENT_STEPS - 1 :]
        since = min(marks[0] if len(marks) > RECENT_STEPS else last[0], last[-1] - _RECENT)
        if failures := [group.failure.at for group in self.groups if self.now - group.failure.at < NEWS]:
            since = min(since, min(failures) - _RECENT)
        groups = [
            replace(
                group,
                events=group.events[ended.searchsorted(since) :],
                transfers=group.transfers[group.transfers["met"].searchsorted(since) :],
            )
            for group, ended in zip(self.groups, ends, strict=True)
        ]
        return replace(self, groups=groups)

    def pack(self, **marks: int) -> bytes:
        """Serializes the report as a line of JSON followed by the arrays, so reading it runs no code. marks: the
        version and crc32 of a flight record."""
        groups = [vars(group) | {name: len(getattr(group, name)) for name in _ARRAYS} for group in self.groups]
        arrays = [getattr(group, name).tobytes() for group in self.groups for name in _ARRAYS]
        return b"".join([json.dumps(marks | vars(self) | {"groups": groups}).encode(), b"\n", *arrays])

    @staticmethod
    def unpack(packed: bytes) -> Report:
        """Returns the report that pack() has serialized. Raises ValueError if the bytes are not one."""
        offset = packed.index(b"\n") + 1
        try:
            fields = json.loads(packed[:offset].decode())
            fields = {name: value for name, value in fields.items() if name not in _MARKS}
            for group in fields["groups"]:
                group["failure"] = Failure(*group["failure"])
                for name, layout in _ARRAYS.items():
                    group[name] = np.frombuffer(packed, layout, group[name], offset)
                    offset += group[name].nbytes
            if offset != len(packed):
                raise ValueError(f"a report of {len(packed)} bytes whose events end at {offset}")
            fields["groups"] = [GroupReport(**group) for group in fields["groups"]]
            return Report(**fields)
        except (AttributeError, KeyError, OverflowError, TypeError) as error:
            raise ValueError(f"a report with other fields than a rank writes ({error})") from None
