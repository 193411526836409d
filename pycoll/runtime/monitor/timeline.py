"""Builds one Chrome trace from the events of all ranks, with the argument names of torch's profiler (Kineto).

Each rank appears as a process. Its rows show steps, compute, torch's threads, and each thread's codec work in Python.
Each communicator adds a communication row and a codec row. Operations that overlap take further rows.
"""

import gzip
import json
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

import numpy as np

from ...base.checksums import closed_with_checksum
from ...base.files import MOST_BYTES, folder_lock, parse_json, replacing
from .clock import Alignment, Sample, align
from .events import DTYPES, SEND, as_dicts, codec_time_of, elements
from .report import PROGRAM, GroupReport, Report

VERSION = 1
Slice = dict[str, Any]
#: Phases take turns, segment by segment; what is drawn is their sums, in this order.
_PHASE_ORDER = ("meet", "encode", "wire", "wait", "reduce", "decode")


def chrome_trace(reports: Sequence[Report]) -> dict[str, Any]:
    """Builds the trace from reports of Observer.history(). "traceEvents" is an iterator; times are microseconds."""
    # In a large job, a few ranks compare each clock with the reference.
    samples = {(report.clock, report.reference): report.samples for report in reports if report.samples}
    reports = [replace(each, samples=each.samples or samples.get((each.clock, each.reference), [])) for each in reports]
    alignments = [_alignment(report, reports[0]) for report in reports]
    origin = min(int(shift(np.array(_begin(report)))) for report, shift in zip(reports, alignments, strict=True))
    arrows = _Arrows()
    ranks = [_RankTimeline(report, shift, origin, arrows) for report, shift in zip(reports, alignments, strict=True)]
    members = {member for report in reports for group in report.groups for member in group.members}
    return {
        "schemaVersion": VERSION,
        "distributedInfo": {"backend": "pycoll", "rank": reports[0].rank, "world_size": len(members)},
        "displayTimeUnit": "ms",
        "pycoll": {
            "ranks": [rank.about() for rank in ranks],
            "missing_ranks": sorted(members - {report.rank for report in reports}),
        },
        "traceEvents": chain(*(rank.events() for rank in ranks), arrows.events()),
    }


def write(trace: dict[str, Any], path: Path) -> None:
    """Writes a trace atomically, one event per line; compressed if the name ends with .gz.

    Raises OSError if it cannot be written. That includes FileExistsError if the trace has a job id, and `path` already
    holds a timeline of that job with more ranks.
    """
    head = json.dumps({key: value for key, value in trace.items() if key != "traceEvents"})
    with ExitStack() as until_replaced, replacing(path) as draft:
        with gzip.open(draft, "wt", 3) if path.suffix == ".gz" else draft.open("w") as file:
            events = ((",\n" if i else "\n") + json.dumps(event) for i, event in enumerate(trace["traceEvents"]))
            file.writelines(closed_with_checksum(chain([head[:-1], ', "traceEvents": ['], events, ["\n]"])))
        if job := trace.get("pycoll", {}).get("job"):
            until_replaced.enter_context(folder_lock(draft.parent))
            if (existing := _ranks_in(path, job)) > (own := len(trace["pycoll"]["ranks"])):
                raise FileExistsError(f"{path} already has {existing} ranks of this job, and this rank reached {own}")


def _ranks_in(path: Path, job: str) -> int:
    """Returns the number of ranks in a timeline file, from its first line; 0 unless it is a timeline of `job`."""
    with suppress(OSError, EOFError, zlib.error, ValueError, LookupError, TypeError):
        with gzip.open(path, "rt") if path.suffix == ".gz" else path.open() as file:
            about = parse_json(file.readline(MOST_BYTES) + "]}")["pycoll"]
        return len(about["ranks"]) if about["job"] == job else 0
    return 0


def _begin(report: Report) -> int:
    return report.now - report.sums["elapsed"]


def _dropped_intervals(group: GroupReport, now: int) -> list[tuple[int, int]]:
    """Returns the time intervals in which the events of the group's collectives were dropped."""
    events = np.concatenate([group.events, group.under_way])
    events = events[events["kind"] < SEND]
    lacking = np.diff(events["sequence"], prepend=0, append=group.begun + 1) > 1
    begins, ends = np.append(group.made, events["ended"])[lacking], np.append(events["started"], now)[lacking]
    return [(begin, end) for begin, end in zip(begins, ends, strict=True) if begin and group.dropped]


def _alignment(report: Report, first: Report) -> Alignment:
    """Returns the alignment of a report's clock with the reference clock of the first rank."""
    reference = first.reference if first.samples else first.clock
    if report.clock == reference:
        return Alignment([0], [0], 0)
    if report.samples and report.reference == reference:
        return align([Sample(*sample) for sample in report.samples], _begin(report), report.now)
    first_now = int(_alignment(first, first)(np.array(first.now)))
    return Alignment([0], [first_now + report.wall - first.wall - report.now], None)  # by the time of day


class _Arrows:
    """The flow arrows of a trace, from a send to its arrival. Only those that have both ends are drawn."""

    def __init__(self) -> None:
        self.tails: dict[tuple, tuple[int, int, float]] = {}  # rank, row and time
        self.heads: list[tuple[tuple, tuple[int, int, float]]] = []

    def events(self) -> Iterator[Slice]:
        for number, (key, head) in enumerate(self.heads):
            if key in self.tails and self.tails[key][2] <= head[2]:
                for phase, (rank, row, at) in (("s", self.tails[key]), ("f", head)):
                    yield {
                        "ph": phase,
                        "cat": "flow",
                        "name": key[0],
                        "id": number,
                        "pid": rank,
                        "tid": row,
                        "ts": at,
                        "bp": "e",
                    }


class _RankTimeline:
    def __init__(self, report: Report, shift: Alignment, origin: int, arrows: _Arrows) -> None:
        self._report, self._clock_alignment, self._time_origin, self._arrows = report, shift, origin, arrows
        self._begin, self._end = self._to_trace_times([_begin(report), report.now])
        self._row_ids: dict[str, int] = {}

    def about(self) -> dict[str, Any]:
        report, uncertainty = self._report, self._clock_alignment.uncertainty
        return {
            "rank": report.rank,
            "host": report.host,
            "clock_offset_us": self._clock_alignment.offsets[-1] / 1e3,
            "clock_uncertainty_us": None if uncertainty is None else uncertainty / 1e3,
            "dropped_events": sum(group.dropped for group in report.groups),
            "codec_seconds": codec_time_of(report.sums) / 1e9,
        }

    def events(self) -> Iterator[Slice]:
        report = self._report
        first = report.steps - len(report.step_ends) + 1
        for number, (begin, end) in enumerate(pairwise([self._begin, *self._to_trace_times(report.step_ends)]), first):
            if self._begin <= begin < end:
                yield self._make_slice("steps", "step", "step", begin, end, {"step": number})
        yield from self._compute_slices()
        for name, category, row, since, until, *args in report.ranges:
            begin, end = self._to_trace_times([since, until])
            if begin >= self._begin:
                source = "codec" if category == "codec" else "torch"
                yield self._make_slice(f"{source} {row}", category, name, begin, end, dict(*args))
        for group in report.groups:
            yield from self._operation_slices(group)
        uncertainty = self.about()["clock_uncertainty_us"]
        clock = (
            " (clock not aligned)" if uncertainty is None else f" (clock ± {uncertainty:.0f} µs)" if uncertainty else ""
        )
        yield self._metadata_event("process_name", 0, name=f"rank {report.rank} on {report.host}{clock}")
        yield self._metadata_event("process_sort_index", 0, sort_index=report.rank)
        for name, row in self._row_ids.items():
            yield self._metadata_event("thread_name", row, name=name)

    def _to_trace_times(self, moments: Any) -> list[float]:
        """Converts this rank's clock readings to trace times in microseconds, rounded down to multiples of 1/8.

        Such floats add up exactly, which matters because viewers reject a slice that outlasts its parent.
        """
        return ((self._clock_alignment(np.asarray(moments, np.int64)) - self._time_origin) // 125 / 8).tolist()

    def _row_id(self, name: str) -> int:
        """Returns the thread id ("tid") of the trace row `name`.

        The ids are unique across ranks, since Perfetto merges equal ids of different processes.
        """
        return self._row_ids.setdefault(name, 10_000 * (self._report.rank + 1) + len(self._row_ids))

    def _metadata_event(self, what: str, row: int, **args: Any) -> Slice:
        return {"ph": "M", "name": what, "pid": self._report.rank, "tid": row, "ts": 0, "args": args}

    def _make_slice(self, row: str, category: str, name: str, begin: float, end: float, args: dict[str, Any]) -> Slice:
        where = {"pid": self._report.rank, "tid": self._row_id(row), "ts": begin, "dur": max(end - begin, 0)}
        return {"ph": "X", "cat": category, "name": name, **where, "args": args}

    def _events_of(self, group: GroupReport) -> np.ndarray:
        unfinished = group.under_way.copy()
        unfinished["ended"] = self._report.now
        events = np.concatenate([group.events, unfinished])
        return events[events["started"].argsort(kind="stable")]

    def _compute_slices(self) -> Iterator[Slice]:
        """Yields the "compute" slices, in which the program was neither blocked on an operation nor running a codec.

        Periods whose events were dropped get a "dropped" slice instead.
        """
        events = np.concatenate([self._events_of(group) for group in self._report.groups])
        events = events[events["blocked"] > 0]
        waits = list(zip(self._to_trace_times(events["blocked"]), self._to_trace_times(events["ended"]), strict=True))
        spans = [each for each in self._report.ranges if each[1:3] == ["codec", PROGRAM]]
        waits += zip(
            self._to_trace_times([each[3] for each in spans]),
            self._to_trace_times([each[4] for each in spans]),
            strict=True,
        )
        for group in self._report.groups:
            for begin, end in map(self._to_trace_times, _dropped_intervals(group, self._report.now)):
                waits.append((begin, end))
                yield self._make_slice(f"dropped {group.id}", "dropped", "events were dropped", begin, end, {})
        at = self._begin
        for begin, end in [*sorted(waits), (self._end, self._end)]:
            if begin > at:
                yield self._make_slice("compute", "compute", "compute", at, begin, {})
            at = max(at, end)

    def _operation_slices(self, group: GroupReport) -> Iterator[Slice]:
        events = self._events_of(group)
        times = zip(self._to_trace_times(events["started"]), self._to_trace_times(events["ended"]), strict=True)
        free: dict[str, list[float]] = {"communication": [], "messages": []}  # the time from which each row is free
        rows: dict[int, str] = {}  # by a collective's sequence
        for event, (begin, end) in zip(as_dicts(events, group.codecs, group.transport), times, strict=True):
            name = event["operation"]
            kind = "messages" if name in ("send", "recv") else "communication"
            lane = next((i for i, since in enumerate(free[kind]) if since <= begin), len(free[kind]))
            free[kind][lane : lane + 1] = [end]
            row_suffix = group.id + (f" ({lane + 1})" if lane else "")
            row = f"{kind} {row_suffix}"
            if kind == "communication":
                rows[event["sequence"]] = row
            yield self._make_slice(row, "communication", name, begin, end, _kineto_arguments(event, group))
            yield from self._phase_slices(event, row, f"codec {row_suffix}", begin, end)
            self._note_arrows(event, group, self._row_id(row), begin, end)
        transfers = group.transfers
        for (sequence, *_, peer, incoming), at in zip(
            transfers.tolist(), self._to_trace_times(transfers["ended"]), strict=True
        ):
            here = self._report.rank, self._row_id(rows.get(sequence, f"communication {group.id}")), at - 1 / 8
            if incoming:
                self._arrows.heads.append((("data", group.id, sequence, peer, group.rank), here))
            else:
                self._arrows.tails["data", group.id, sequence, group.rank, peer] = here

    def _phase_slices(self, event: dict[str, Any], row: str, codec_row: str, at: float, end: float) -> Iterator[Slice]:
        for phase in _PHASE_ORDER if event["outcome"] != "under way" else ():
            begin, at = at, min(at + int(event["phases"][phase] * 8e6) / 8, end)
            peer_rank = {"meet": event["late"], "wait": event["awaited"]}.get(phase)
            if at > begin and phase in ("encode", "decode"):
                yield self._make_slice(codec_row, "codec", phase, begin, at, {"codec": event["codec"]})
            elif at > begin:
                yield self._make_slice(
                    row, "phase", phase if peer_rank is None else f"{phase}: rank {peer_rank}", begin, at, {}
                )

    def _note_arrows(self, event: dict[str, Any], group: GroupReport, row: int, begin: float, end: float) -> None:
        rank, which = self._report.rank, (group.id, event["sequence"])
        last = max(end - 1 / 8, begin)
        if event["operation"] == "send":
            self._arrows.tails[("message", which, group.rank, event["awaited"])] = rank, row, begin
        elif event["operation"] == "recv":
            self._arrows.heads.append((("message", which, event["awaited"], group.rank), (rank, row, last)))
        else:
            self._arrows.tails[("arrival", which, group.rank)] = rank, row, begin
            met = min(begin + int(event["phases"]["meet"] * 8e6) / 8, last)
            self._arrows.heads.append((("arrival", which, event["late"]), (rank, row, met)))


def _kineto_arguments(event: dict[str, Any], group: GroupReport) -> dict[str, Any]:
    inputs, outputs = elements(event["operation"], event["count"], len(group.members))
    peer = {"send": "Dst Rank", "recv": "Src Rank"}.get(event["operation"])
    return {
        "Collective name": event["operation"],
        "In msg nelems": inputs,
        "Out msg nelems": outputs,
        "In split size": "[]",
        "Out split size": "[]",
        "Group size": len(group.members),
        "dtype": DTYPES[event["dtype"]][1],
        "Process Group Name": group.id,
        "Process Group Description": "pycoll",
        "Process Group Ranks": str(group.members),
        "Seq": event["sequence"],
        **({peer: event["awaited"]} if peer else {}),
        **{name: event[name] for name in ("bytes", "wire_bytes", "algorithm", "transport", "outcome")},
        "codec": event["codec"] or "none",
        "queued_us": round((event["started"] - event["enqueued"]) * 1e6, 3),
    }
