"""What `pycoll top` shows, as JSON: the terminal and the page only draw it."""

import time
from collections.abc import Iterator, Mapping
from operator import itemgetter
from typing import Any

from ...runtime.monitor.breakdown import shares_of
from ...runtime.monitor.diagnosis import diagnose_live
from ...runtime.monitor.events import describe
from ...runtime.monitor.metrics import difference
from ...runtime.monitor.report import Report
from ...runtime.monitor.silences import longest
from ...runtime.monitor.stalls import Wait, waits_of
from .job import RunningJob

View = dict[str, Any]
_NOTICEABLE = 0.05  # of the time, that a rank is waited for


def views(job: RunningJob, interval: float) -> Iterator[View]:
    """One every `interval` seconds, of the time since the last; until all ranks have ended."""
    due, before = time.monotonic(), _with_sums(job.look())
    while True:
        due = max(due + interval, time.monotonic())
        time.sleep(max(due - time.monotonic(), 0))
        reports = _with_sums(job.look())
        if not reports and all(map(job.has_ended, job.ranks)):
            return
        yield _view(job, reports, before)
        before |= reports


def _with_sums(reports: dict[int, Report]) -> dict[int, Report]:
    """The totals know of an operation only at its end: until then, what the program waits for counts as waiting."""
    for report in reports.values():
        begins = [begin for group in report.groups for begin in group.under_way["blocked"].tolist() if begin]
        for name in ("time", "exposed", "meet") if begins else ():
            report.sums[name] += report.now - min(begins)
    return reports


def _view(job: RunningJob, reports: Mapping[int, Report], before: Mapping[int, Report]) -> View:
    waits, verdict = waits_of(list(reports.values())), diagnose_live(list(reports.values()), job.missed)
    rows = {rank: _row(report, before.get(rank, report), waits.get(rank)) for rank, report in reports.items()}
    compute = {rank: row["shares"]["compute"] for rank, row in rows.items()}
    even = not compute or max(compute.values()) - min(compute.values()) < _NOTICEABLE
    for rank in job.ranks.keys() - rows.keys():
        rows[rank] = {"state": "has ended" if job.has_ended(rank) else "does not answer"}
    for rank, seen in job.missed.items():
        silence = longest(seen.values())
        rows[rank]["silence"] = {"host": silence.host, "seconds": round(silence.seconds, 3), "seen_by": sorted(seen)}
    return {
        "job": job.id,
        "program": job.program,
        "time": time.time(),
        "generation": max((report.generation for report in reports.values()), default=0),
        "verdict": verdict and verdict._asdict(),
        "slowest": verdict.ranks[0] if verdict else None if even else max(compute, key=compute.__getitem__),
        "ranks": [{"rank": rank, **rows[rank]} for rank in job.ranks],
    }


def _row(report: Report, before: Report, wait: Wait | None) -> dict[str, Any]:
    sums = difference(report.sums, before.sums)
    peer, waited = max(sums["waited_for"], key=itemgetter(1), default=(0, 0))
    awaited = [rank for rank in wait.awaited or [int(wait.event["awaited"])] if rank >= 0] if wait else []
    ends = [group.events[-1] for group in report.groups if len(group.events)] if not wait else [wait.event]
    return {
        "state": "in" if wait else "after",
        "host": report.host,
        "pid": report.pid,
        "place": report.place,
        "step": report.steps,
        "operation": describe(max(ends, key=itemgetter("ended"))) if ends else "init",
        "waiting_for": awaited or ([peer] if waited > _NOTICEABLE * sums["elapsed"] else []),
        "bytes_per_second": sums["wire_bytes"] * 10**9 // max(sums["elapsed"], 1),
        # An operation's bytes are counted at its end, so one interval could show more saved than sent.
        "saved": round(min(report.sums["saved_bytes"] / max(report.sums["wire_bytes"], 1), 1), 3),
        "shares": {name: round(share, 3) for name, share in shares_of(sums).items()},
    }
