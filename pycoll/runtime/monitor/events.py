"""NumPy dtypes of the trace records in csrc/trace/, and functions that describe and convert those records.

Times are nanoseconds of clock.now(). Ranks are job-wide member numbers, not ranks within one communicator.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ... import _core

#: The phases that the core times; the rest of an operation is "wire".
PHASES = ("meet", "encode", "wait", "reduce", "decode")
OUTCOMES = ("under way", "done", "refused", "failed")
UNDER_WAY, DONE, REFUSED, FAILED = range(4)
SEND, RECV = _core.KINDS.index("send"), _core.KINDS.index("recv")  # collectives come before these
_COUNT_MASK = (1 << 63) - 1  # the last bit says whether arrays are on a device


def _layout(*runs: tuple[str, Sequence[str]]) -> np.dtype:
    return np.dtype([(name, kind) for kind, names in runs for name in names])


EVENT = _layout(
    ("u1", ["kind", "dtype", "op", "asked"]),
    ("<i4", ["root"]),
    ("<i8", ["count", "detail", "sequence", "enqueued", "started", "blocked", "ended", *PHASES, "wire_bytes"]),
    ("<i4", ["late", "awaited", "codec"]),
    ("u1", ["algo", "outcome"]),
    ("<u2", ["spare"]),
)
TRANSFER = _layout(("<i8", ["sequence", "bytes", "met", "ended", "wait"]), ("<i4", ["peer", "incoming"]))
SUMS = ("calls", "bytes", "wire_bytes", "codec_time", "time", "exposed", *PHASES)
SERIES = _layout(("<i4", ["codec"]), ("u1", ["kind", "algo"]), ("<u2", ["size_log2"]), ("<i8", SUMS))
#: Beside SUMS, a rank has the processor time of its spans, by their phase.
SPAN_SUMS = {"encode": "encode_spans", "decode": "decode_spans"}
ALL_SUMS = (*SUMS, *SPAN_SUMS.values(), "elapsed", "saved_bytes")


class Span(NamedTuple):
    """An interval of codec work that ran in Python instead of the C++ core.

    phase: "encode" or "decode".
    group: the id of the communicator that the work was for, or "".
    processor: the thread's CPU time in nanoseconds.
    """

    phase: str
    codec: object
    group: str
    thread: int
    begin: int
    end: int
    processor: int

    @property
    def codec_name(self) -> str | None:
        return None if self.codec is None else repr(self.codec)

    def as_dict(self, transport: str) -> dict[str, Any]:
        """Returns the span with the keys of an operation in Communicator.events()."""
        event = dict.fromkeys(EVENT.names or (), 0) | {"late": -1, "awaited": -1, "outcome": DONE}
        event |= {"enqueued": self.begin, "started": self.begin, "ended": self.end, self.phase: self.end - self.begin}
        return _as_dict(event, [self.codec_name or ""], transport) | {"operation": self.phase, "dtype": "f32"}


def codec_time_of(sums: Mapping[str, Any]) -> int:
    """Returns the total processor time of codecs, in the core and in Python."""
    return sum(sums[name] for name in ("codec_time", *SPAN_SUMS.values()))


#: Bytes of an element, and its name in torch's traces.
DTYPES = {
    "f16": (2, "Half"),
    "bf16": (2, "BFloat16"),
    "f32": (4, "Float"),
    "f64": (8, "Double"),
    "i8": (1, "Char"),
    "i16": (2, "Short"),
    "i32": (4, "Int"),
    "i64": (8, "Long"),
    "u8": (1, "Byte"),
    "u16": (2, "UInt16"),
    "u32": (4, "UInt32"),
    "u64": (8, "UInt64"),
    "bool": (1, "Bool"),
    "c64": (8, "ComplexFloat"),
    "c128": (16, "ComplexDouble"),
}


def call_of(event: np.void) -> str:
    """Returns an event's call in the form used in error messages, such as "allreduce f32[8] sum"."""
    return _core.describe_event(event.tobytes())


def describe(event: np.void) -> str:
    """Returns a text such as "allreduce f32[8] sum (operation 3)". Sends and receives have no number."""
    return call_of(event) + (f" (operation {event['sequence']})" if event["kind"] < SEND else "")


def as_dicts(events: np.ndarray, codecs: Sequence[str], transport: str) -> list[dict[str, Any]]:
    """Converts events to the dictionaries that Communicator.events() returns."""
    return [_as_dict(dict(zip(EVENT.names or (), row, strict=True)), codecs, transport) for row in events.tolist()]


def _as_dict(event: dict[str, int], codecs: Sequence[str], transport: str) -> dict[str, Any]:
    dtype, count = _core.DTYPES[event["dtype"]], event["count"] & _COUNT_MASK
    phases = {phase: event[phase] for phase in PHASES}
    phases["wire"] = max(event["ended"] - event["started"] - sum(phases.values()), 0)
    return {
        "operation": _core.KINDS[event["kind"]],
        "sequence": event["sequence"],
        "dtype": dtype,
        "count": count,
        "bytes": count * DTYPES[dtype][0],
        "codec": codecs[event["codec"]] or None,
        "algorithm": _core.ALGOS[event["algo"]],
        "transport": transport,
        **{moment: event[moment] / 1e9 or None for moment in ("enqueued", "started", "blocked", "ended")},
        "phases": {phase: spent / 1e9 for phase, spent in phases.items()},
        **{field: event[field] if event[field] >= 0 else None for field in ("late", "awaited")},
        "wire_bytes": event["wire_bytes"],
        "outcome": OUTCOMES[event["outcome"]],
    }


def elements(operation: str, count: int, ranks: int) -> tuple[int, int]:
    """Returns the element counts of a rank's input and output. Uneven chunks count as their mean, rounded up."""
    chunk = -(-count // ranks)
    if operation in ("allgather", "gather"):
        return chunk, chunk * ranks
    return (chunk * ranks, chunk) if operation in ("reduce_scatter", "scatter") else (count, count)


def bus_factor(operation: str, ranks: int) -> float:
    """Returns the factor from bytes / time to bus bandwidth, as in doc/PERFORMANCE.md of nccl-tests."""
    if operation in ("broadcast", "reduce", "send", "recv"):
        return 1.0
    return (2 if operation == "allreduce" else 1) * (ranks - 1) / ranks
