"""A rank's report of its state at one moment, for `pycoll top`, flight records and timelines."""

import json
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from .events import EVENT, TRANSFER

# What counts as recent: the last steps, or the last events if steps are not known, and at least these nanoseconds.
RECENT_STEPS, _RECENT_EVENTS, _MIN_RECENT_NS = 3, 8, 100_000_000
NEWS = 1_000_000_000  # nanoseconds for which a failure is recent, even if the program has continued
PROGRAM = "program"  # the row of spans on the rank's own thread
_FLIGHT_RECORD_FIELDS = ("version", "crc32")
_ARRAY_FIELD_DTYPES = {"events": EVENT, "under_way": EVENT, "transfers": TRANSFER}


class Failure(NamedTuple):
    """A communicator's last failure.

    sentence: the error message.
    culprit: the rank that the error blames, or -1.
    at: the clock.now() of the failure, or 0 if there was none.
    """

    sentence: str
    culprit: int
    fatal: bool
    at: int


@dataclass
class GroupReport:
    """One communicator's part of a rank's Report.

    id: the communicator's id, the same on all its ranks.
    rank: this rank's member number, one of `members`.
    made: the clock.now() at which the communicator was created.
    begun: the number of collectives started so far.
    dropped: the number of events that were overwritten or not kept.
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

    now: clock.now() at that moment.
    wall: the same moment in nanoseconds since 1970.
    place: the line that the main thread is executing, such as "train.py:88".
    error: the exception that ends the rank, or "".
    steps: the number of training steps so far.
    step_ends: the times at which the last steps ended.
    sums: the result of Journal.sums().
    clock: this rank's clock.identity().
    reference: the identity of the clock against which `samples` measure this rank's clock.
    ranges: the events of torch's profiler, and the codec spans, which have a dict of arguments as an extra item.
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
        since = min(marks[0] if len(marks) > RECENT_STEPS else last[0], last[-1] - _MIN_RECENT_NS)
        if failures := [group.failure.at for group in self.groups if self.now - group.failure.at < NEWS]:
            since = min(since, min(failures) - _MIN_RECENT_NS)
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
        """Serializes the report as a line of JSON followed by the arrays, so that reading it runs no code.

        marks: extra fields for the JSON line, namely a flight record's `version` and `crc32`.
        """
        groups = [
            vars(group) | {name: len(getattr(group, name)) for name in _ARRAY_FIELD_DTYPES} for group in self.groups
        ]
        arrays = [getattr(group, name).tobytes() for group in self.groups for name in _ARRAY_FIELD_DTYPES]
        return b"".join([json.dumps(marks | vars(self) | {"groups": groups}).encode(), b"\n", *arrays])

    @staticmethod
    def unpack(packed: bytes) -> Report:
        """Returns the report that pack() has serialized. Raises ValueError if the bytes are not one."""
        offset = packed.index(b"\n") + 1
        try:
            fields = json.loads(packed[:offset].decode())
            fields = {name: value for name, value in fields.items() if name not in _FLIGHT_RECORD_FIELDS}
            for group in fields["groups"]:
                group["failure"] = Failure(*group["failure"])
                for name, layout in _ARRAY_FIELD_DTYPES.items():
                    group[name] = np.frombuffer(packed, layout, group[name], offset)
                    offset += group[name].nbytes
            if offset != len(packed):
                raise ValueError(f"a report of {len(packed)} bytes whose events end at {offset}")
            fields["groups"] = [GroupReport(**group) for group in fields["groups"]]
            return Report(**fields)
        except (AttributeError, KeyError, OverflowError, TypeError) as error:
            raise ValueError(f"a report with other fields than a rank writes ({error})") from None
