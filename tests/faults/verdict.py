"""What went wrong in one injection, by what its ranks wrote down."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .events import events_of
from .injection import Injection
from .kinds import SHORT

if TYPE_CHECKING:
    from .network.injection import NetworkInjection

SOON = 2.0  # seconds from a death to the last exception: the target of `make faults`
# What a sentence may name as that which was interrupted.
OPERATION = re.compile(
    r"allreduce|reduce|broadcast|gather|scatter|alltoall|barrier|send|recv|dup|split|empty|init|has called nothing yet"
)


@dataclass
class Record:
    """What one start of ranks left behind."""

    output: str
    timed_out: bool
    leftovers: list[str] = field(default_factory=list)  # processes, and files of shared memory
    sees_stops: bool = True  # that a process is stopped can be told from one that is late
    connects_late: bool = False  # ranks may have what they want of one that lacks a descriptor for others


@dataclass
class Verdict:
    """kind: "" if all is well, else what went wrong: "hang", "wrong result", "split brain", "late", ..."""

    injection: Injection | NetworkInjection
    kind: str = ""
    text: str = ""
    seconds: float | None = None  # from the fault to the last rank that raised


def judge(injection: Injection, record: Record, soon: float) -> Verdict:
    events = list(events_of(record.output))
    seconds = _seconds(injection, events)
    for kind, text in _complaints(injection, record, events, seconds, soon):
        return Verdict(injection, kind, text, seconds)
    return Verdict(injection, seconds=seconds)


def _complaints(
    injection: Injection, record: Record, events: list[dict[str, Any]], seconds: float | None, soon: float
) -> Any:
    """The worst first."""
    kind = injection.kind
    ended = {event["rank"] for event in events if event["event"] == "end"}
    survivors = {rank for rank in range(injection.size) if rank != injection.victim or not kind.ends}
    if record.timed_out:
        late = f"ranks {sorted(survivors - ended)}" if survivors - ended else "a rank that had done all its work"
        yield "hang", f"{late} never ended: {record.output}"
    for event in events:
        if event["event"] == "wrong":
            yield "wrong result", f"rank {event['rank']}: {event['text']}"
    if survivors - ended:
        yield "bare error", f"ranks {sorted(survivors - ended)} ended otherwise: {record.output}"
    raised = {event["rank"]: event for event in events if event["event"] == "raised" and event["rank"] in survivors}
    for event in raised.values():
        if trouble := _trouble(injection, event, record.sees_stops):
            yield "wrong error", f"rank {event['rank']} raised {event['kind']}: {event['text']}: {trouble}"
    silent = survivors - set(raised)
    enough = {"all": False, "all or none": not raised or record.connects_late, "some": bool(raised)}[kind.by]
    if kind.raises and silent and not enough and not injection.ending:
        yield "wrong error", f"ranks {sorted(silent)} did not raise, wanted {kind.raises}: {record.output}"
    sentences = {event["text"] for event in raised.values()}
    if kind.raises in ("MismatchError", "InvalidArgument") and kind.by == "all" and len(sentences) > 1:
        yield "wrong error", f"ranks raised different sentences: {sentences}"
    if seconds is not None and seconds > soon + (kind.timeout if kind.timeout == SHORT else 0):
        yield "late", f"the last rank raised after {seconds:.1f} s: {record.output}"
    if record.leftovers:
        yield "left behind", ", ".join(record.leftovers)


def _trouble(injection: Injection, event: dict[str, Any], sees_stops: bool) -> str:
    """What a sentence lacks."""
    late = injection.name == "stop" and event["kind"] == "Timeout" and not sees_stops
    if event["kind"] != injection.kind.raises and not late:
        return f"wanted {injection.kind.raises or 'none'}"
    if event["culprit"] not in (None, injection.victim) or f"rank {injection.victim}" not in event["text"]:
        return f"wanted rank {injection.victim} named"
    return "" if OPERATION.search(event["text"]) else "wanted an operation named"


def _seconds(injection: Injection, events: list[dict[str, Any]]) -> float | None:
    faults = [event["at"] for event in events if event["event"] == "fault"]
    told = [event["at"] for event in events if event["event"] == "raised" and event["rank"] != injection.victim]
    return max(told) - faults[0] if faults and told else None
