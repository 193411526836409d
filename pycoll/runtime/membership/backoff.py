"""Keeps newcomers whose meeting has failed from holding up the members again and again."""

import time
from collections.abc import Sequence
from typing import NamedTuple

_SHORTEST, _LONGEST = 0.25, 120.0  # seconds: the least that a failure counts for, and the longest pause
_MOST = 1024  # newcomers that are remembered


class Failure(NamedTuple):
    """times: in a row. until: time.monotonic() at which the pause ends."""

    times: int = 0
    until: float = 0.0
    why: str = ""


class Backoff:
    """Newcomers are known by a name that stays the same when they are restarted."""

    def __init__(self) -> None:
        self._failures: dict[str, Failure] = {}  # oldest first

    def of(self, name: str) -> Failure:
        return self._failures.get(name, Failure())

    def note_failure(self, names: Sequence[str], seconds: float, why: str) -> None:
        """The pause is twice the `seconds` that the meeting took, and doubles with each further failure.

        It is half of that if there were several newcomers, most of whom will have done nothing wrong.
        """
        for name in set(names):
            times = self._failures.pop(name, Failure()).times + 1
            pause = min(max(seconds, _SHORTEST) * 2 ** min(times - (len(names) > 1), 16), _LONGEST)
            self._failures[name] = Failure(times, time.monotonic() + pause, why)
        while len(self._failures) > _MOST:
            del self._failures[next(iter(self._failures))]

    def note_success(self, names: Sequence[str]) -> None:
        for name in names:
            self._failures.pop(name, None)


class Candidate(NamedTuple):
    """A newcomer whose pause is over. failures: in a row. waited: seconds since it knocked."""

    name: str
    failures: int
    waited: float


def choose(candidates: Sequence[Candidate]) -> list[int]:
    """The indices of those to invite: all that have not failed, else the one that has waited longest.

    One that has failed comes alone, so that it spoils no other's meeting.
    """
    indices = range(len(candidates))
    return [i for i in indices if not candidates[i].failures] or [max(indices, key=lambda i: candidates[i].waited)]
