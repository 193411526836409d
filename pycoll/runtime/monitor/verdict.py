"""The verdict of a diagnosis: which ranks are late or wrong, and in which operation."""

from collections.abc import Iterable
from typing import NamedTuple

from .report import GroupReport, Report

#: A communicator as its members see it, by their numbers.
Views = dict[int, tuple[Report, GroupReport]]


class Verdict(NamedTuple):
    """The result of a diagnosis.

    kind: "mismatch", "failure", "silence", "hang", "deadlock", "straggler", "slow codec" or "slow link".
    ranks: the culprits.
    operation: the affected operation, such as "allreduce f32[8] sum (operation 3)"; "" if there was none.
    sentence: the whole verdict as text, with the evidence.
    """

    kind: str
    ranks: list[int]
    operation: str
    sentence: str


def by_group(reports: Iterable[Report]) -> dict[str, Views]:
    groups: dict[str, Views] = {}
    for report in reports:
        for group in report.groups:
            groups.setdefault(group.id, {})[group.rank] = report, group
    return groups
