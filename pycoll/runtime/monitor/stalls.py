"""Diagnoses stalls by following the wait-for graph, over all communicators, to the ranks that wait for nobody."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ...base.logger import named_ranks
from .events import FAILED, RECV, SEND, describe
from .failures import is_current
from .report import NEWS, GroupReport, Report
from .units import duration
from .verdict import Verdict, Views, by_group

_STALL_NS = 300_000_000  # after which a wait is a stall
_UNAWAITED_STALL_NS = 5_000_000_000  # for an operation that the program has not waited for; it may be polling
_ANY_SOURCE = -1


class Wait(NamedTuple):
    """A rank's wait in a running or failed operation.

    awaited: the ranks that it waits for. All ranks in one collective share this list object.
    """

    event: np.void
    nanoseconds: int
    awaited: list[int]


def waits_of(reports: Sequence[Report], least: int = 0) -> dict[int, Wait]:
    """Returns, by rank, the operation in which that rank has been waiting for at least `least` nanoseconds.

    If a rank waits in both a collective and a point-to-point operation, the collective is returned.
    """
    waits: dict[int, Wait] = {}
    for views in by_group(reports).values():
        absent: dict[int, list[int]] = {}  # by sequence
        in_collective: set[int] = set()
        for rank, (report, group) in views.items():
            for event, spent in _unfinished_operations(report, group, least):
                sequence, peer = int(event["sequence"]), int(event["awaited"])
                if event["kind"] < SEND:
                    if sequence not in absent:
                        absent[sequence] = _absent_ranks(views, group.members, sequence)
                    # Among overlapping collectives, the oldest holds up the others.
                    if rank not in absent[sequence] and rank not in in_collective:
                        in_collective.add(rank)
                        waits[rank] = Wait(event, spent, absent[sequence])
                elif not _makes_other_calls(report, event):
                    waits.setdefault(rank, Wait(event, spent, [peer]))
    return waits


def stall_of(reports: Sequence[Report], silent: str) -> Verdict | None:
    """Returns a verdict on a hang, a straggler or a deadlock, or None.

    silent: what the verdict says about a culprit that has no report, such as "does not answer".
    """
    waits = waits_of(reports, _STALL_NS)
    stuck = {rank: wait for rank, wait in waits.items() if wait.awaited not in ([], [_ANY_SOURCE])}
    # The wait with the fewest missing ranks is closest to the cause.
    for wait in sorted(stuck.values(), key=lambda w: (w.event["kind"] >= SEND, len(w.awaited), -w.nanoseconds)):
        if culprits := [rank for rank in wait.awaited if rank not in waits]:
            waiting = [rank for rank, other in stuck.items() if other.awaited is wait.awaited]
            operation, report = describe(wait.event), next((r for r in reports if r.rank == culprits[0]), None)
            sentence = (
                f"{named_ranks(culprits)} kept {named_ranks(waiting)} waiting for {duration(wait.nanoseconds)} in "
                f"{operation}: rank {culprits[0]} {_describe_location(report) if report else silent}"
            )
            return Verdict(
                "straggler" if _is_often_late(reports, culprits[0], wait) else "hang", culprits, operation, sentence
            )
    return _find_deadlock(stuck)


def _is_often_late(reports: Sequence[Report], culprit: int, wait: Wait) -> bool:
    """Whether the culprit was similarly late at least twice recently but did arrive, which makes it a straggler."""
    recent = (group.events for report in reports for group in report.recent().groups)
    return wait.event["outcome"] != FAILED and any(
        np.count_nonzero((events["late"] == culprit) & (events["meet"] > wait.nanoseconds / 2)) > 1 for events in recent
    )


def _unfinished_operations(report: Report, group: GroupReport, least: int) -> Iterator[tuple[np.void, int]]:
    for i, started in enumerate(group.under_way["started"].tolist()):
        if report.now - started >= (_UNAWAITED_STALL_NS if least and not group.under_way["blocked"][i] else least):
            yield group.under_way[i], report.now - started
    if group.failure.fatal and is_current(report, group):
        for event in group.events[group.events["outcome"] == FAILED]:
            yield event, int(event["ended"] - event["started"])


def _makes_other_calls(report: Report, message: np.void) -> bool:
    """Whether the rank has made other calls while `message` is pending, so that only a background thread waits."""
    lately = max(message["started"] + _STALL_NS // 3, report.now - NEWS)
    return any(len(group.events) and group.events["enqueued"][-1] > lately for group in report.groups)


def _absent_ranks(views: Views, members: list[int], sequence: int) -> list[int]:
    """Returns the ranks to blame for a stalled collective.

    These are the ranks that have not reached it, or else those without a report, or else those that arrived after it
    had failed.
    """
    if behind := sorted(rank for rank, (_, group) in views.items() if group.begun < sequence):
        return behind
    silent = [rank for rank in members if rank not in views]
    if not any(group.failure.fatal for _, group in views.values()):
        return silent
    event_by_rank = {
        rank: event
        for rank, (_, group) in views.items()
        for event in group.events[(group.events["sequence"] == sequence) & (group.events["kind"] < SEND)]
    }
    if silent:  # Their records may just be elsewhere.
        return (
            sorted({int(event[field]) for event in event_by_rank.values() for field in ("late", "awaited")} & {*silent})
            or silent
        )
    spent = {rank: event["ended"] - event["started"] for rank, event in event_by_rank.items()}
    return sorted(rank for rank in spent if spent[rank] < max(spent.values()) / 10)


def _describe_location(report: Report) -> str:
    where = f"is at {report.place} on {report.host}" if report.place else f"is on {report.host}"
    ends = [group.events[-1] for group in report.groups if len(group.events)]
    if not ends:
        return f"{where} and has called nothing yet"
    last = max(ends, key=lambda event: event["ended"])
    return f"{where}, {duration(report.now - int(last['ended']))} after its last call, {describe(last)}"


def _find_deadlock(stuck: dict[int, Wait]) -> Verdict | None:
    """Returns a verdict on ranks that wait for each other in a cycle, or None.

    The ranks are grouped by the call that they wait in and the peers that they wait for. The smallest group is blamed.
    """
    while free := [rank for rank, wait in stuck.items() if not stuck.keys() & wait.awaited]:
        stuck = {rank: wait for rank, wait in stuck.items() if rank not in free}
    parties: dict[tuple[str, str], list[int]] = {}
    for rank, wait in sorted(stuck.items()):
        partner = stuck.get(wait.awaited[0], wait)
        if {int(wait.event["kind"]), int(partner.event["kind"])} == {SEND, RECV} and partner.awaited == [rank]:
            return None  # a long message on its way
        parties.setdefault((describe(wait.event), named_ranks(wait.awaited)), []).append(rank)
    if not parties:
        return None
    order = sorted(parties.items(), key=lambda party: len(party[1]))
    culprits = sorted(rank for _, ranks in order if len(ranks) == len(order[0][1]) for rank in ranks)
    evidence = "; ".join(f"{named_ranks(ranks)} for {peers} in {call}" for (call, peers), ranks in order[:4])
    since = duration(min(wait.nanoseconds for wait in stuck.values()))
    return Verdict("deadlock", culprits, order[0][0][0], f"ranks have waited for each other for {since}: {evidence}")
