"""Logs remote ranks whose heartbeats have stopped, and diagnoses which are at fault from all ranks' observations."""

import threading
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from ... import _core
from ...base.logger import log, named_ranks
from .units import duration
from .verdict import Verdict

# The log's rate is limited by a token bucket. A token pays for all changes since the last one.
_MAX_TOKENS, _REFILL_SECONDS = 10, 30.0  # the bucket's capacity, and the time to gain one token
_MIN_INTERVAL = 0.25  # seconds between two tokens, since the ranks of one outage are missed one after the other
_MAX_NAMES = 6  # hosts, or runs of ranks, in a sentence


class Silence(NamedTuple):
    """A peer's latest period without heartbeats.

    state: "silent" while it lasts, "heard" if the peer has responded again, or "lost" if the job has given it up.
    number: how many such periods the peer has had.
    """

    rank: int
    host: str
    state: str
    seconds: float
    number: int


#: The silences by silent rank, and then by the rank that misses it.
Missed = Mapping[int, Mapping[int, Silence]]


def latest_silences() -> list[Silence]:
    """Returns each rank's latest silence, as this process sees it."""
    return [Silence(*each) for each in _core.silences()]


def still_silent(silences: Iterable[Silence]) -> list[Silence]:
    return [each for each in silences if each.state == "silent"]


class SilenceLog:
    """Logs rate-limited warnings when ranks stop and resume sending heartbeats. It is thread-safe."""

    def __init__(self) -> None:
        self._logged_silences: dict[int, Silence] = {}
        self._tokens, self._last_log_time = float(_MAX_TOKENS), float("-inf")
        self._lock, self._closed = threading.Lock(), False

    def update(self, silences: Iterable[Silence], now: float) -> float | None:
        """Logs the silences that have changed. If the rate limit prevents that, returns the seconds until a retry."""
        with self._lock:
            if self._closed or not (changed := self._changed_silences(silences)):
                return None
            if (early := self._last_log_time + max(_MIN_INTERVAL, (1 - self._tokens) * _REFILL_SECONDS) - now) > 0:
                return early
            self._tokens = min(self._tokens + (now - self._last_log_time) / _REFILL_SECONDS, _MAX_TOKENS) - 1
            self._last_log_time = now
            self._write(changed)
            return None

    def close(self, silences: Iterable[Silence]) -> None:
        """Logs the ended silences that the rate limit has delayed, and stops logging.

        Logging must stop because a background thread must not hold stderr's lock when Python exits.
        """
        with self._lock:
            if not self._closed:
                self._closed = True
                self._write([each for each in self._changed_silences(silences) if each.state != "silent"])

    def _changed_silences(self, silences: Iterable[Silence]) -> list[Silence]:
        """Returns the silences whose state or number has changed since they were last logged.

        A lost rank is reported by its own error, so it is included only if the log last said that the job waits for it.
        """
        return [
            each
            for each in silences
            if ((last := self._last_logged(each)).state, last.number) != (each.state, each.number)
            and (each.state != "lost" or last.state == "silent")
        ]

    def _last_logged(self, silence: Silence) -> Silence:
        return self._logged_silences.get(silence.rank) or silence._replace(state="heard", number=0)

    def _write(self, changed: Collection[Silence]) -> None:
        for state in ("heard", "lost", "silent"):
            if some := [each for each in changed if each.state == state]:
                times = max(each.number - self._last_logged(each).number for each in some)
                repeated = f" ({times} silences since the last warning)" if times > 1 else ""
                fields = {"silence": state, "peers": [each.rank for each in some]}
                log.warning("%s%s", _log_message(state, some), repeated, extra={"fields": fields})
        self._logged_silences |= {each.rank: each for each in changed}


def silence_of(missed: Missed, answering: Collection[int]) -> Verdict | None:
    """Returns a verdict on ranks whose heartbeats have stopped, or None.

    Each side of a network partition sees the other side as silent. So the verdict blames the silent ranks that did not
    answer the monitoring query (are not in `answering`), or else those that the most ranks see as silent.
    """
    if not missed:
        return None
    most = max(map(len, missed.values()))
    culprits = sorted(missed.keys() - set(answering) or (rank for rank in missed if len(missed[rank]) == most))
    silences = [longest(missed[rank].values()) for rank in culprits]
    witnesses = _abbreviated_ranks({witness for rank in culprits for witness in missed[rank]})
    return Verdict("silence", culprits, "", f"{_silence_phrase(silences)}, as seen by {witnesses}")


def longest(silences: Iterable[Silence]) -> Silence:
    return max(silences, key=lambda each: each.seconds)


def _log_message(state: str, silences: Collection[Silence]) -> str:
    verb, pronoun = ("is", "it") if len(silences) == 1 else ("are", "them")
    if state == "silent":
        return f"{_silence_phrase(silences)}; the job waits for {pronoun}"
    outcome = "responding again" if state == "heard" else "no longer waited for"
    return f"{_ranks_and_hosts(silences)} {verb} {outcome} after {_longest_duration(silences)} of silence"


def _silence_phrase(silences: Collection[Silence]) -> str:
    verb = "has" if len(silences) == 1 else "have"
    return f"{_ranks_and_hosts(silences)} {verb} been silent for {_longest_duration(silences)}"


def _longest_duration(silences: Collection[Silence]) -> str:
    return f"{'up to ' * (len(silences) > 1)}{duration(longest(silences).seconds * 1e9)}"


def _ranks_and_hosts(silences: Collection[Silence]) -> str:
    hosts = list(dict.fromkeys(each.host for each in silences))
    ranks = _abbreviated_ranks([each.rank for each in silences])
    return f"{ranks} on host{'s' * (len(hosts) > 1)} {_join_truncated(hosts, len(hosts))}"


def _abbreviated_ranks(ranks: Collection[int]) -> str:
    return _join_truncated(named_ranks(ranks).split(", "), len(ranks))


def _join_truncated(names: list[str], total: int) -> str:
    return ", ".join(names[:_MAX_NAMES]) + (f", ... ({total} in all)" if len(names) > _MAX_NAMES else "")
