"""Ranks on other machines that give no sign of life: what a rank logs of them, and the verdict of all who miss them."""

import threading
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ... import _core
from ...base.logger import log, named_ranks
from .units import duration
from .verdict import Verdict

# The log's rate is limited by a token bucket. A token pays for all changes since the last one.
_TOKENS, _REFILL = 10, 30.0  # at most; seconds until there is one more
_GATHER = 0.25  # seconds between two tokens at least, since the ranks of one outage are missed one after the other
_NAMED = 6  # hosts, or runs of ranks, in a sentence


class Silence(NamedTuple):
    """The latest of a rank. state: "silent", "heard" or "lost". number: of silences that the rank has had."""

    rank: int
    host: str
    state: str
    seconds: float
    number: int


#: By silent rank, and then by the rank that misses it.
Missed = Mapping[int, Mapping[int, Silence]]


def latest_silences() -> list[Silence]:
    """As this process sees them."""
    return [Silence(*each) for each in _core.silences()]


def still_silent(silences: Iterable[Silence]) -> list[Silence]:
    return [each for each in silences if each.state == "silent"]


class SilenceLog:
    """Warns when silences begin and end. Any thread may use it."""

    def __init__(self) -> None:
        self._logged: dict[int, Silence] = {}
        self._tokens, self._spent_at = float(_TOKENS), float("-inf")
        self._lock, self._closed = threading.Lock(), False

    def update(self, silences: Iterable[Silence], now: float) -> float | None:
        """Logs what has changed. If it is too early for that, returns the seconds after which to call again."""
        with self._lock:
            if self._closed or not (changed := self._changed(silences)):
                return None
            if (early := self._spent_at + max(_GATHER, (1 - self._tokens) * _REFILL) - now) > 0:
                return early
            self._tokens = min(self._tokens + (now - self._spent_at) / _REFILL, _TOKENS) - 1
            self._spent_at = now
            self._write(changed)
            return None

    def close(self, silences: Iterable[Silence]) -> None:
        """Logs the ends that were held back, and nothing after them: a thread must not hold stderr when Python ends."""
        with self._lock:
            if not self._closed:
                self._closed = True
                self._write([each for each in self._changed(silences) if each.state != "silent"])

    def _changed(self, silences: Iterable[Silence]) -> list[Silence]:
        """A loss has its own error, so it is news here only where the log says that the job waits."""
        return [
            each
            for each in silences
            if ((last := self._last(each)).state, last.number) != (each.state, each.number)
            and (each.state != "lost" or last.state == "silent")
        ]

    def _last(self, silence: Silence) -> Silence:
        return self._logged.get(silence.rank) or silence._replace(state="heard", number=0)

    def _write(self, changed: Collection[Silence]) -> None:
        for state in ("heard", "lost", "silent"):
            if some := [each for each in changed if each.state == state]:
                times = max(each.number - self._last(each).number for each in some)
                repeated = f" ({times} silences since the last warning)" if times > 1 else ""
                fields = {"silence": state, "peers": [each.rank for each in some]}
                log.warning("%s%s", _sentence(state, some), repeated, extra={"fields": fields})
        self._logged |= {each.rank: each for each in changed}


def silence_of(missed: Missed, answering: Collection[int]) -> Verdict | None:
    """Both sides of a cut miss each other. It blames the side that does not answer, or else those whom most miss."""
    if not missed:
        return None
    most = max(map(len, missed.values()))
    culprits = sorted(missed.keys() - set(answering) or (rank for rank in missed if len(missed[rank]) == most))
    silences = [longest(missed[rank].values()) for rank in culprits]
    witnesses = _some_ranks({witness for rank in culprits for witness in missed[rank]})
    return Verdict("silence", culprits, "", f"{_have_been_silent(silences)}, as seen by {witnesses}")


def longest(silences: Iterable[Silence]) -> Silence:
    return max(silences, key=lambda each: each.seconds)


def _sentence(state: str, silences: Collection[Silence]) -> str:
    verb, pronoun = ("is", "it") if len(silences) == 1 else ("are", "them")
    if state == "silent":
        return f"{_have_been_silent(silences)}; the job waits for {pronoun}"
    outcome = "responding again" if state == "heard" else "no longer waited for"
    return f"{_who(silences)} {verb} {outcome} after {_how_long(silences)} of silence"


def _have_been_silent(silences: Collection[Silence]) -> str:
    return f"{_who(silences)} {'has' if len(silences) == 1 else 'have'} been silent for {_how_long(silences)}"


def _how_long(silences: Collection[Silence]) -> str:
    return f"{'up to ' * (len(silences) > 1)}{duration(longest(silences).seconds * 1e9)}"


def _who(silences: Collection[Silence]) -> str:
    hosts = list(dict.fromkeys(each.host for each in silences))
    return f"{_some_ranks([each.rank for each in silences])} on host{'s' * (len(hosts) > 1)} {_some(hosts, len(hosts))}"


def _some_ranks(ranks: Collection[int]) -> str:
    return _some(named_ranks(ranks).split(", "), len(ranks))


def _some(names: list[str], total: int) -> str:
    return ", ".join(names[:_NAMED]) + (f", ... ({total} in all)" if len(names) > _NAMED else "")
