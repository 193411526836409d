"""Builds what `pycoll top` shows, as JSON. The terminal and the web page only draw it."""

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
_MIN_WAIT_SHARE = 0.05  # the smallest share of the time for which waiting for a rank is shown


def views(job: RunningJob, interval: float) -> Iterator[View]:
    """Yields a view of the last `interval` seconds after each interval, until all ranks have ended."""
    due, before = time.monotonic(), _add_pending_waits(job.poll())
    while True:
        due = max(due + interval, time.monotonic())
        time.sleep(max(due - time.monotonic(), 0))
        reports = _add_pending_waits(job.poll())
        if not reports and all(map(job.has_ended, job.ranks)):
            return
        yield _build_view(job, reports, before)
        before |= reports


def _add_pending_waits(reports: dict[int, Report]) -> dict[int, Report]:
    """Adds the time blocked in unfinished operations to the reports' totals, which count only finished ones."""
    for report in reports.values():
        begins = [begin for group in report.groups for begin in group.under_way["blocked"].tolist() if begin]
        for name in ("time", "exposed", "meet") if begins else ():
            report.sums[name] += report.now - min(begins)
    return reports


def _build_view(job: RunningJob, reports: Mapping[int, Report], before: Mapping[int, Report]) -> View:
    waits, verdict = waits_of(list(reports.values())), diagnose_live(list(reports.values()), job.missed)
    rows = {rank: _row(report, before.get(rank, report), waits.get(rank)) for rank, report in reports.items()}
    compute = {rank: row["shares"]["compute"] for rank, row in rows.items()}
    even = not compute or max(compute.values()) - min(compute.values()) < _MIN_WAIT_SHARE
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
        "waiting_for": awaited or ([peer] if waited > _MIN_WAIT_SHARE * sums["elapsed"] else []),
        "bytes_per_second": sums["wire_bytes"] * 10**9 // max(sums["elapsed"], 1),
        # An operation's bytes are counted at its end, so one interval could show more saved than sent.
        "saved": round(min(report.sums["saved_bytes"] / max(report.sums["wire_bytes"], 1), 1), 3),
        "shares": {name: round(share, 3) for name, share in shares_of(sums).items()},
    }
