"""Checks a Report read from a flight record for values that no rank could have written.

Flight records of version 1 have no checksum, so only impossible values show that they are damaged.
"""

from typing import Any

import numpy as np

from ... import _core
from .events import FAILED, PHASES, SEND, UNDER_WAY, call_of
from .report import GroupReport, Report

# Events are timed by the processor's counter, and the report by the system.
_CLOCK_TOLERANCE_NS = 60_000_000_000


def check_report(report: Report) -> None:
    """Raises ValueError if a field of the report has an impossible type or value. The message names the field."""
    _check_types(vars(report), str, "job host place error")
    _check_types(vars(report), int, "rank pid generation now wall steps")
    _check_types(vars(report), list, "step_ends")
    if not all(_has_type(end, int) for end in report.step_ends):
        raise ValueError("its step_ends are not all whole numbers")
    for group in report.groups:
        _check_group(report, group)


def _has_type(value: Any, kind: type) -> bool:
    return isinstance(value, kind) and not (isinstance(value, int) and abs(value) >> 63)


def _check_types(fields: dict[str, Any], kind: type, names: str) -> None:
    for name in names.split():
        if not _has_type(fields[name], kind):
            raise ValueError(f"its field {name} is {fields[name]!r:.40}, wanted {kind.__name__}")


def _check_group(report: Report, group: GroupReport) -> None:
    fields = vars(group) | group.failure._asdict()
    _check_types(fields, str, "id transport sentence")
    _check_types(fields, int, "rank made begun dropped queued culprit fatal at")
    _check_types(fields, list, "members codecs")
    if not all(_has_type(member, int) for member in group.members) or group.rank not in group.members:
        raise ValueError(f"communicator {group.id} has members {group.members!r:.40}, without rank {group.rank}")
    events, done = np.concatenate([group.events, group.under_way]), group.events
    collectives = done["sequence"][done["kind"] < SEND]
    possible = {
        "an operation": events["kind"] < len(_core.KINDS),
        "an algorithm": events["algo"] < len(_core.ALGOS),
        "a codec": (events["codec"] >= 0) & (events["codec"] < len(group.codecs)),
        "an outcome": np.append(events["outcome"] <= FAILED, done["outcome"] != UNDER_WAY),
        "a time": np.concatenate(
            [
                (events["started"] > 0) & (events["started"] - _CLOCK_TOLERANCE_NS < report.now),
                (done["ended"] > done["started"] - _CLOCK_TOLERANCE_NS)
                & (done["ended"] - _CLOCK_TOLERANCE_NS < report.now),
                *(
                    (events[phase] > -_CLOCK_TOLERANCE_NS) & (events[phase] - _CLOCK_TOLERANCE_NS < report.now)
                    for phase in PHASES
                ),
            ]
        ),
        "a rank": (events["late"] >= -1) & (events["awaited"] >= -1),
        "a number": np.append(np.diff(collectives) > 0, (collectives > 0) & (collectives <= group.begun)),
        "a direction": np.isin(group.transfers["incoming"], (0, 1)),
    }
    for subject, fits in possible.items():
        if not fits.all():
            raise ValueError(f"an event of communicator {group.id} has {subject} that is invalid")
    for event in events:
        call_of(event)  # raises InvalidArgument, a ValueError, for a call that does not exist
