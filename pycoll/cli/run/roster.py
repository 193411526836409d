"""Tracks the members of an elastic job, whether enough ranks are left, and the job's exit code."""

import time
from collections.abc import Iterable
from dataclasses import dataclass

from ...runtime.environment.rank_state import Report


@dataclass
class _Rank:
    """The launcher's record of one rank of an elastic job.

    number: its member number (its ID inside the job), or None until it is admitted.
    code: its exit code, or None while it runs.
    """

    number: int | None = None
    state: str = "starting"
    code: int | None = None
    is_tolerated: bool = False  # Enough others were left when it failed.


class Roster:
    """The membership of an elastic job, as the launcher learns it from reports, which may be repeated.

    A report is a Report tuple of rank_state.py, ("exit", rank, code), or ("dismissed", rank).

    ranks: the ranks that the launcher starts the job with.
    least: MIN of `--elastic`.
    grace: seconds in which a rank that the job has excluded must exit or try to rejoin, or else it counts as hung.
    """

    def __init__(self, ranks: Iterable[int], least: int, grace: float) -> None:
        self._ranks = {rank: _Rank(rank) for rank in ranks}
        self._min_ranks, self._grace = least, grace
        self._loss_time_by_member: dict[int, float] = {}  # member number -> time at which its loss was reported
        self._joined_members: set[int] = set()
        self._launched_members = set(self._ranks)  # These member numbers have belonged to the launcher's ranks.
        self._failed_ranks: list[_Rank] = []
        self._has_begun = False
        self._fatal_exit_code = 0

    def record(self, report: Report) -> bool:
        """Applies a report, and returns whether it was new."""
        word, first, *rest = report
        if word == "lost":
            is_new = first not in self._loss_time_by_member
            self._loss_time_by_member.setdefault(first, time.monotonic())
            return is_new
        if word == "joined":
            is_new = first not in self._joined_members
            self._joined_members.add(first)
            return is_new
        if word == "dismissed":
            return self._ranks.pop(first, None) is not None
        rank = self._ranks.setdefault(first, _Rank(state=""))
        before = rank.number, rank.state, rank.code
        if word == "exit":
            rank.code = rest[0]
            if rank.code and not before[2]:
                rank.is_tolerated = self.left() >= self._min_ranks
                self._failed_ranks.append(rank)
        else:
            rank.state, rank.number = word, rest[0] if rest else rank.number
            self._launched_members.update(rest)
            self._has_begun |= word in ("member", "joining")
        return before != (rank.number, rank.state, rank.code)

    def running(self) -> list[int]:
        return [number for number, rank in self._ranks.items() if rank.code is None]

    def excluded(self) -> list[int]:
        """Returns the ranks that are still running, but that the rest of the job has declared lost."""
        return [rank for rank in self.running() if self._ranks[rank].number in self._loss_time_by_member]

    def members(self) -> list[int]:
        """Returns the running ranks that take part in the job."""
        excluded = self.excluded()
        return [rank for rank in self.running() if self._ranks[rank].number is not None and rank not in excluded]

    def hung(self) -> list[int]:
        """Returns the excluded ranks that have neither ended nor tried to rejoin within the grace period."""
        due = time.monotonic() - self._grace
        late = {number for number, since in self._loss_time_by_member.items() if since <= due}
        return [
            rank for rank in self.excluded() if self._ranks[rank].number in late and not self._awaits_admission(rank)
        ]

    def left(self) -> int:
        """Returns how many ranks count towards the --elastic minimum, including those that wait to join or are done."""
        finished = sum(rank.code == 0 and rank.number not in self._loss_time_by_member for rank in self._ranks.values())
        return len(self.running()) - len(self.hung()) + finished + self._outside_member_count()

    def cannot_go_on(self) -> bool:
        """Returns whether the job must end, because too few ranks are left or one failed before the job began.

        The first True also fixes the job's exit code, since ranks that are terminated later are not the cause.
        """
        has_lost = (
            self._failed_ranks
            or self.hung()
            or (self._joined_members - self._launched_members) & self._loss_time_by_member.keys()
        )
        if not self._fatal_exit_code and ((has_lost and self.left() < self._min_ranks) or self.cannot_begin()):
            self._fatal_exit_code = self._first_fatal_code() or (1 if self.hung() else self._last_failure_code())
        return bool(self._fatal_exit_code)

    def cannot_begin(self) -> bool:
        """Returns whether ranks wait in init() for a rank that has failed, so that the job can never begin."""
        is_awaited = any(self._ranks[rank].state == "beginning" for rank in self.running())
        return is_awaited and bool(self._failed_ranks) and not self._has_begun

    def is_over(self, *, is_whole: bool) -> bool:
        """Returns whether every rank that still runs either hangs, or waits to join a job whose members have all ended.

        is_whole: this roster covers the initial ranks of all hosts, and not only those of one host.
        """
        running, hung = self.running(), self.hung()
        if len(running) in (0, len(self._ranks)) or not all(
            rank in hung or self._awaits_admission(rank) for rank in running
        ):
            return False
        if any(rank.code == 0 for rank in self._ranks.values()):
            return True
        # A replacement knows only the members of its own host, whereas a rank that rejoins knows all.
        may_rejoin = any(self._ranks[rank].number is not None and rank not in hung for rank in running)
        if is_whole:
            return not self.members() and not (may_rejoin and self._outside_member_count())
        return not may_rejoin and not hung

    def has_succeeded(self) -> bool:
        """Returns whether at least the --elastic minimum of ranks have exited with code 0.

        Members that joined from outside this launcher count as successful too, if one of the launcher's ranks exited
        with 0 while it was still a member.
        """
        succeeded = [rank for rank in self._ranks.values() if rank.code == 0]
        return (
            len(succeeded)
            + self._outside_member_count() * any(rank.number not in self._loss_time_by_member for rank in succeeded)
            >= self._min_ranks
        )

    def failure(self) -> int:
        """Returns the exit code of a job that has not succeeded."""
        return self._fatal_exit_code or self._first_fatal_code() or self._last_failure_code()

    def _last_failure_code(self) -> int:
        return next((rank.code for rank in reversed(self._failed_ranks) if rank.code), 1)

    def _first_fatal_code(self) -> int:
        """Returns the exit code of the first failure that the job did not survive, or 0."""
        for rank in self._failed_ranks:
            if rank.code and not (
                rank.is_tolerated and (rank.number is None or rank.number in self._loss_time_by_member)
            ):
                return rank.code
        return 0

    def _awaits_admission(self, rank: int) -> bool:
        own = self._ranks[rank]
        return (
            own.number is None
            or own.state == "joining"
            or (own.state == "recovering" and own.number in self._loss_time_by_member)
        )

    def _outside_member_count(self) -> int:
        """Returns how many members have joined by PYCOLL_JOIN from elsewhere."""
        return len(self._joined_members - self._launched_members - self._loss_time_by_member.keys())
