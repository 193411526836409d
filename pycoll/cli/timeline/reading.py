"""Reads a timeline file, and validates every field that `pycoll timeline summary` and `split` rely on."""

from pathlib import Path
from typing import Any

from ...base.files import read_checked_json
from ...base.formats import check_version, damaged
from ...errors import InvalidArgument
from ...runtime.monitor.timeline import VERSION
from ..error import CommandError

MOST_BYTES = 8 << 30  # of JSON; parsing takes several times as much memory
_NUMBER_TYPES = (int, float)
_Fields = dict[str, Any]  # names, and the types of their values

_RANK_FIELDS: _Fields = {
    "rank": int,
    "host": str,
    "clock_uncertainty_us": (*_NUMBER_TYPES, type(None)),
    "dropped_events": int,
}
_OPTIONAL_RANK_FIELDS: _Fields = {"codec_seconds": _NUMBER_TYPES}  # Earlier releases did not write these.
_EVENT_FIELDS: _Fields = {"name": str, "pid": int, "tid": int, "ts": _NUMBER_TYPES}
_SLICE_FIELDS: _Fields = _EVENT_FIELDS | {"cat": str, "dur": _NUMBER_TYPES, "args": dict}
_FIELDS_BY_PHASE: dict[str, _Fields] = {
    "X": _SLICE_FIELDS,
    "M": _EVENT_FIELDS,
    "s": _EVENT_FIELDS | {"cat": str},
    "f": _EVENT_FIELDS | {"cat": str},
}
_ARGS_FIELDS_BY_CATEGORY: dict[str, _Fields] = {
    "compute": {},
    "codec": {},
    "step": {"step": int},
    "communication": {"codec": str, "bytes": int, "wire_bytes": int},
}


def read(path: Path) -> dict[str, Any]:
    """Returns the checked timeline. Raises a CommandError that names the file and what is wrong with it."""
    try:
        trace, is_intact = read_checked_json("timeline", path, limit=MOST_BYTES)
        if not isinstance(trace, dict) or "pycoll" not in trace:
            raise CommandError(f"{path}: wanted a timeline that pycoll has written")
        check_version("timeline", path, trace.get("schemaVersion", 1), VERSION)
        try:
            _check_trace(trace)
        except ValueError as error:
            raise damaged("timeline", path, str(error)) from None
        if not is_intact:
            raise damaged("timeline", path, "its checksum does not match")
    except InvalidArgument as error:
        cause = str(error).removeprefix(f"timeline: {path} ")  # the command says its name itself
        raise CommandError(f"{path}: it {cause}") from None
    return trace


def _check_trace(trace: dict[str, Any]) -> None:
    _check_fields("it", trace, {"pycoll": dict, "distributedInfo": dict, "traceEvents": list})
    metadata = trace["pycoll"]
    _check_fields('its part "pycoll"', metadata, {"ranks": list, "missing_ranks": list})
    for number, rank in enumerate(metadata["ranks"]):
        _check_fields(
            f'entry {number} of "ranks"',
            rank,
            _RANK_FIELDS | (_OPTIONAL_RANK_FIELDS if _has_key(rank, *_OPTIONAL_RANK_FIELDS) else {}),
        )
    if not all(isinstance(rank, int) for rank in metadata["missing_ranks"]):
        raise ValueError('its "missing_ranks" are not all whole numbers')
    ranks = {rank["rank"] for rank in metadata["ranks"]}
    if not ranks or not trace["traceEvents"]:
        raise ValueError(f"it has no {'events' if ranks else 'ranks'}")
    for number, event in enumerate(trace["traceEvents"]):
        where = f"event {number}"
        _check_fields(where, event, {"ph": str, "cat": str} if _has_key(event, "cat") else {"ph": str})
        is_summarized = event.get("cat") in _ARGS_FIELDS_BY_CATEGORY
        _check_fields(
            where,
            event,
            _SLICE_FIELDS if is_summarized else _FIELDS_BY_PHASE.get(event["ph"], {"name": str, "pid": int}),
        )
        if is_summarized:
            _check_fields(f'"args" of {where}', event["args"], _ARGS_FIELDS_BY_CATEGORY[event["cat"]])
            if event["dur"] < 0 or event["pid"] not in ranks:
                raise ValueError(f"{where} lasts {event['dur']} µs on rank {event['pid']}, which is impossible")


def _has_key(value: Any, name: str) -> bool:
    return isinstance(value, dict) and name in value


def _check_fields(where: str, value: Any, fields: _Fields) -> None:
    for name, kind in fields.items():
        if not _has_key(value, name):
            raise ValueError(f'{where} has no "{name}"')
        field = value[name]
        if not isinstance(field, kind) or (isinstance(field, _NUMBER_TYPES) and not abs(field) < 1 << 64):
            raise ValueError(f'{where} has {field!r:.40} for "{name}"')
