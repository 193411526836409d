"""Exponential backoff for processes whose attempt to join has failed, so that they do not keep delaying the job."""

import time
from collections.abc import Sequence
from typing import NamedTuple

_SHORTEST_FAILURE, _LONGEST_PAUSE = 0.25, 120.0  # seconds: the least that a failure counts for, and the longest pause
_MAX_TRACKED_NEWCOMERS = 1024  # newcomers that are remembered


class Failure(NamedTuple):
    """The failed join attempts of one newcomer, which is a process that wants to join the job.

    times: failures in a row.
    until: the time.monotonic() at which its backoff ends.
    why: the reason for the last failure.
    """

    times: int = 0
    until: float = 0.0
    why: str = ""


class Backoff:
    """Tracks each newcomer's failed join attempts, by a name that stays the same when the newcomer is restarted."""

    def __init__(self) -> None:
        self._failures: dict[str, Failure] = {}  # oldest first

    def of(self, name: str) -> Failure:
        return self._failures.get(name, Failure())

    def note_failure(self, names: Sequence[str], seconds: float, why: str) -> None:
        """Records a failed join for each of the named newcomers, and starts its backoff.

        The first backoff is twice the `seconds` that the join took, and each further failure doubles it. It is halved
        if several newcomers tried together, since most of them will not be at fault.
        """
        for name in set(names):
            times = self._failures.pop(name, Failure()).times + 1
            pause = min(max(seconds, _SHORTEST_FAILURE) * 2 ** min(times - (len(names) > 1), 16), _LONGEST_PAUSE)
            self._failures[name] = Failure(times, time.monotonic() + pause, why)
        while len(self._failures) > _MAX_TRACKED_NEWCOMERS:
            del self._failures[next(iter(self._failures))]

    def note_success(self, names: Sequence[str]) -> None:
        for name in names:
            self._failures.pop(name, None)


class Candidate(NamedTuple):
    """A process that waits to join the job, and is not in a backoff.

    failures: its failed join attempts in a row.
    waited: seconds since it asked to join.
    """

    name: str
    failures: int
    waited: float


def choose(candidates: Sequence[Candidate]) -> list[int]:
    """Returns the indices of the candidates to invite: all without a failed attempt, or else the longest-waiting one.

    A candidate that has failed before is invited alone, so that it cannot make the other candidates' join fail.
    """
    indices = range(len(candidates))
    return [i for i in indices if not candidates[i].failures] or [max(indices, key=lambda i: candidates[i].waited)]
