"""Tracks the members of an elastic job, whether enough ranks are left, and the job's exit code."""

import time
from collections.abc import Iterable
from dataclasses import dataclass

from ...runtime.environment.rank_state import Report


@dataclass
class _Rank:
    """The state of one rank. `number` is its member number, None until it is admitted. `code` is None while it runs."""

    number: int | None = None
    state: str = "starting"
    code: int | None = None
    is_tolerated: bool = False  # Enough others were left when it failed.


class Roster:
    """The membership of an elastic job, as the launcher learns it from reports, which may be repeated.

    Reports are those of rank_state.py, ("exit", rank, code) and ("dismissed", rank).

    ranks: those that the launcher starts first. least: MIN of `--elastic`. grace: seconds in which an excluded rank
    must react, or else it counts as hung.
    """

    def __init__(self, ranks: Iterable[int], least: int, grace: float) -> None:
        self._ranks = {rank: _Rank(rank) for rank in ranks}
        self._least, self._grace = least, grace
        self._lost: dict[int, float] = {}  # member number -> time at which its loss was reported
        self._joined: set[int] = set()
        self._own = set(self._ranks)  # These member numbers have belonged to the launcher's ranks.
        self._failed: list[_Rank] = []
        self._has_begun = False
        self._cause = 0

    def record(self, report: Report) -> bool:
        """Applies a report, and returns whether it was new."""
        word, first, *rest = report
        if word == "lost":
            is_new = first not in self._lost
            self._lost.setdefault(first, time.monotonic())
            return is_new
        if word == "joined":
            is_new = first not in self._joined
            self._joined.add(first)
            return is_new
        if word == "dismissed":
            return self._ranks.pop(first, None) is not None
        rank = self._ranks.setdefault(first, _Rank(state=""))
        before = rank.number, rank.state, rank.code
        if word == "exit":
            rank.code = rest[0]
            if rank.code and not before[2]:
                rank.is_tolerated = self.left() >= self._least
                self._failed.append(rank)
        else:
            rank.state, rank.number = word, rest[0] if rest else rank.number
            self._own.update(rest)
            self._has_begun |= word in ("member", "joining")
        return before != (rank.number, rank.state, rank.code)

    def running(self) -> list[int]:
        return [number for number, rank in self._ranks.items() if rank.code is None]

    def excluded(self) -> list[int]:
        """Returns the running ranks that the others have continued without."""
        return [rank for rank in self.running() if self._ranks[rank].number in self._lost]

    def members(self) -> list[int]:
        """Returns the running ranks that take part in the job."""
        excluded = self.excluded()
        return [rank for rank in self.running() if self._ranks[rank].number is not None and rank not in excluded]

    def hung(self) -> list[int]:
        """Returns the excluded ranks that have neither ended nor tried to rejoin within the grace period."""
        due = time.monotonic() - self._grace
        late = {number for number, since in self._lost.items() if since <= due}
        return [
            rank for rank in self.excluded() if self._ranks[rank].number in late and not self._awaits_admission(rank)
        ]

    def left(self) -> int:
        """Returns how many ranks count towards MIN, including those that await admission or have finished."""
        finished = sum(rank.code == 0 and rank.number not in self._lost for rank in self._ranks.values())
        return len(self.running()) - len(self.hung()) + finished + self._outside_members()

    def cannot_go_on(self) -> bool:
        """Returns whether the job must end.

        Once true, the exit code is fixed: ranks terminated later are not the cause.
        """
        has_lost = self._failed or self.hung() or (self._joined - self._own) & self._lost.keys()
        if not self._cause and ((has_lost and self.left() < self._least) or self.cannot_begin()):
            self._cause = self._first_fatal_code() or (1 if self.hung() else self._last_code())
        return bool(self._cause)

    def cannot_begin(self) -> bool:
        """Returns whether ranks wait in init() for one that has failed."""
        is_awaited = any(self._ranks[rank].state == "beginning" for rank in self.running())
        return is_awaited and bool(self._failed) and not self._has_begun

    def is_over(self, *, is_whole: bool) -> bool:
        """Returns whether the running ranks only hang, or wait for members that have all ended.

        is_whole: the launcher knows all of the job's first ranks, and not only those of one host.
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
            return not self.members() and not (may_rejoin and self._outside_members())
        return not may_rejoin and not hung

    def has_succeeded(self) -> bool:
        """Returns whether at least MIN ranks have succeeded.

        Members that others have started count if one of the launcher's ranks has finished with them.
        """
        succeeded = [rank for rank in self._ranks.values() if rank.code == 0]
        return (
            len(succeeded) + self._outside_members() * any(rank.number not in self._lost for rank in succeeded)
            >= self._least
        )

    def failure(self) -> int:
        """Returns the exit code of a job that has not succeeded."""
        return self._cause or self._first_fatal_code() or self._last_code()

    def _last_code(self) -> int:
        return next((rank.code for rank in reversed(self._failed) if rank.code), 1)

    def _first_fatal_code(self) -> int:
        """Returns the exit code of the first failure that the job did not survive, or 0."""
        for rank in self._failed:
            if rank.code and not (rank.is_tolerated and (rank.number is None or rank.number in self._lost)):
                return rank.code
        return 0

    def _awaits_admission(self, rank: int) -> bool:
        own = self._ranks[rank]
        return own.number is None or own.state == "joining" or (own.state == "recovering" and own.number in self._lost)

    def _outside_members(self) -> int:
        """Returns how many members have joined by PYCOLL_JOIN from elsewhere."""
        return len(self._joined - self._own - self._lost.keys())
