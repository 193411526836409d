"""Diagnoses raised errors: ranks that disagreed, died, or ended with an exception. stalls.py handles timeouts."""

from collections.abc import Sequence

import numpy as np

from ...base.logger import named_ranks
from .events import DONE, FAILED, REFUSED, SEND, call_of, describe
from .report import NEWS, GroupReport, Report
from .verdict import Verdict, Views, by_group

FOLLOWING = ("PeerFailed", "Timeout", "PartitionLost")  # errors that another rank has caused
_RAISED_ON_ALL_RANKS = ("MismatchError", "InvalidArgument")


def is_current(report: Report, group: GroupReport) -> bool:
    """Whether the communicator's last failure is recent, or the rank has completed no operation since."""
    at = group.failure.at
    return report.now - at < NEWS or not any(
        ((each.events["started"] > at) & (each.events["outcome"] == DONE)).any() for each in report.groups
    )


def _is_relevant(report: Report, group: GroupReport) -> bool:
    """Whether the communicator's last failure should count in the diagnosis.

    A mismatch that the program has caught counts only while it is recent.
    """
    caught = not group.failure.fatal and not report.error
    return report.now - group.failure.at < NEWS if caught else is_current(report, group)


def failure_of(reports: Sequence[Report], past: bool) -> Verdict | None:
    """Returns a verdict on the failures in the reports, or None.

    past: also consider old failures that the ranks have recovered from.
    """
    failed = [(r, g) for r in reports for g in r.groups if g.failure.at and (past or _is_relevant(r, g))]
    failed.sort(key=lambda each: each[0].now - each[1].failure.at)
    ended = {report.rank: report for report in reports if report.error}
    own = [report for report in ended.values() if not report.error.startswith(FOLLOWING + _RAISED_ON_ALL_RANKS)]
    if own:
        return _exception_verdict(own, failed)
    for report, group in failed:
        if group.failure.culprit >= 0 and group.failure.culprit not in ended:
            culprit = group.failure.culprit
            sentence = f"rank {culprit} was lost; rank {report.rank} saw: {group.failure.sentence}"
            return Verdict("failure", [culprit], _interrupted_call(group), sentence)
        if not group.failure.fatal:
            return _mismatch_verdict(by_group(reports)[group.id], group)
    shared = [report for report in ended.values() if report.error.startswith(_RAISED_ON_ALL_RANKS)]
    return _exception_verdict(shared, failed) if shared else None


def _interrupted_call(group: GroupReport) -> str:
    events = group.events[group.events["outcome"] == FAILED]
    return describe(events[0]) if len(events) else ""


def _exception_verdict(ended: Sequence[Report], failed: Sequence[tuple[Report, GroupReport]]) -> Verdict:
    error = min(ended, key=lambda report: report.wall).error
    ranks = sorted(report.rank for report in ended if report.error == error)
    waiting = {report.rank: operation for report, group in failed if (operation := _interrupted_call(group))}
    operation = next(iter(waiting.values()), "")
    evidence = f", while {named_ranks(waiting)} waited in {operation}" if waiting else ""
    return Verdict("failure", ranks, operation, f"{named_ranks(ranks)} ended with {error}{evidence}")


def _mismatch_verdict(views: Views, seen: GroupReport) -> Verdict:
    refused = seen.events[seen.events["outcome"] == REFUSED]
    if not len(refused):  # The refused event has been overwritten.
        return Verdict("mismatch", seen.members, "", f"ranks disagreed: {seen.failure.sentence}")
    last = refused[-1]
    if last["kind"] >= SEND:
        return Verdict("mismatch", sorted([seen.rank, int(last["awaited"])]), describe(last), seen.failure.sentence)
    parties: dict[tuple[str, int], list[int]] = {}
    for rank, (_, group) in sorted(views.items()):
        events = np.concatenate([group.events, group.under_way])
        for event in events[(events["sequence"] == last["sequence"]) & (events["kind"] < SEND)][:1]:
            parties.setdefault((call_of(event), int(event["detail"])), []).append(rank)
    # The right call is that of ranks that called anything; then that of the larger group; then one that was made
    # before.
    usual = {(call_of(event), int(event["detail"])) for event in seen.events[seen.events["outcome"] == DONE][-100:]}
    credit = {call: (call[0] != "nothing", len(ranks), call in usual) for call, ranks in parties.items()}
    right = [call for call in parties if credit[call] == max(credit.values())]
    operation = f"{right[0][0]} (operation {last['sequence']})"
    if len(right) > 1 or len(parties) == 1:
        sentence = f"ranks disagreed at operation {last['sequence']}: {seen.failure.sentence}"
        return Verdict("mismatch", seen.members, operation, sentence)
    wrong = sorted(rank for call, ranks in parties.items() if call != right[0] for rank in ranks)
    sentence = f"{named_ranks(wrong)} made the wrong call at operation {last['sequence']}: {seen.failure.sentence}"
    return Verdict("mismatch", wrong, operation, sentence)
