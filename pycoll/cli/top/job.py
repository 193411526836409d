"""Queries a running job from outside. One of its ranks supplies the addresses of all ranks."""

import json
import time
from contextlib import closing
from functools import cached_property
from typing import Any

from ...runtime.monitor.client import Client
from ...runtime.monitor.monitor import Address, access_key, on_this_machine
from ...runtime.monitor.relay import MAX_DIRECT, survey
from ...runtime.monitor.report import Report
from ...runtime.monitor.silences import Missed, Silence
from ...runtime.security.key import Key

_FIRST_TIMEOUT = 1.0  # seconds for connections and a first answer
_TIMEOUT_MARGIN = 0.15  # seconds for an answer, beyond twice the time that the last poll took
# More than MAX_DIRECT ranks are polled through a tree. Its timeout in seconds grows by one for every 100 ranks.
_TREE_TIMEOUT, _RANKS_PER_SECOND = 3.0, 100


class RunningJob:
    """A client that queries the monitor (the status server) of each rank in a running job.

    description: one rank's answer to a "job" request, which lists the addresses of all ranks.
    key: the job's key, with which ranks are queried at their ports. Without it, `description` must come from a rank on
        this machine, and then includes the monitors' key or an observer's credentials.
    """

    def __init__(self, description: dict[str, Any], key: Key | None = None) -> None:
        self.id, self.program, self.run_dir = description["id"], description["program"], description["run_dir"]
        self._connects_by_port = key is not None
        if key:
            self._access_key = access_key(key)
        else:
            self._access_key = Key(
                description["secret"], "given", _guard_of(description["credentials"]), encrypts=description["encrypts"]
            )
        self.ranks = self._parse_addresses(description)
        self._timeout, self._generation = _FIRST_TIMEOUT, 0
        self.missed: Missed = {}  # as of the last poll
        self._ended_monitors: set[str] = set()  # names of the monitors that had ended at the last poll

    @cached_property
    def _client(self) -> Client:
        return Client(by_port=self._connects_by_port)

    @cached_property
    def _local_monitors(self) -> set[str]:
        return {address.name for address in on_this_machine()}

    def poll(self) -> dict[int, Report]:
        """Returns a report with only the recent events from each rank that answers, by rank."""
        begin = time.monotonic()
        reports = self._fetch_reports(self._timeout)
        if reports:
            self._timeout = min(_TIMEOUT_MARGIN + 2 * (self._client.answered - begin), _FIRST_TIMEOUT)
        newest = max(reports, key=lambda rank: reports[rank].generation, default=None)
        if newest is None:
            self._timeout = _FIRST_TIMEOUT
        elif reports[newest].generation > self._generation and self.update(newest, _FIRST_TIMEOUT):
            self._generation = reports[newest].generation
            reports = self._fetch_reports(_FIRST_TIMEOUT)
        return reports

    def update(self, rank: int, seconds: float) -> bool:
        """Replaces the ranks' addresses with those that `rank` knows. Returns False if it does not answer."""
        answers = self._client.ask([self.ranks[rank]], b"job", seconds)
        for answer in answers.values():
            self.ranks = self._parse_addresses(json.loads(answer))
        return bool(answers)

    def records(self) -> list[Report]:
        """Returns the full report of each rank that answers, in the form of a flight record."""
        return [Report.unpack(answer) for answer in self.ask(b"report", 3 * _FIRST_TIMEOUT).values()]

    def has_ended(self, rank: int) -> bool:
        """Returns whether the rank had ended at the last poll.

        A rank that its peers report as silent does not count as ended, since a request to an unreachable host may fail
        with the same error as one to an ended rank.
        """
        return rank not in self.missed and self.ranks[rank].name in self._ended_monitors

    def close(self) -> None:
        self._client.close()

    @property
    def denial(self) -> str:
        """The reason that a rank of a secure job last gave for denying a request, or ""."""
        return self._client.denial

    def _parse_addresses(self, description: dict[str, Any]) -> dict[int, Address]:
        return {rank: Address(*at)._replace(access=self._access_key) for rank, at in sorted(description["ranks"])}

    def _fetch_reports(self, seconds: float) -> dict[int, Report]:
        reports: dict[int, Report] = {}
        missed: dict[int, dict[int, Silence]] = {}
        addresses = list(self.ranks.values())
        if len(addresses) > MAX_DIRECT:
            seconds = _TREE_TIMEOUT + len(addresses) / _RANKS_PER_SECOND
            # Local ranks come first, since remote ones may be unable to connect to this machine.
            addresses.sort(key=lambda address: address.name not in self._local_monitors)
        answers, self._ended_monitors = survey(self._client, addresses, b"look", seconds)
        for rank, answer in self._answers_by_rank(answers).items():
            silent, _, report = answer.partition(b"\n")
            reports[rank] = Report.unpack(report)
            for silence in map(Silence._make, json.loads(silent)):
                if silence.rank in self.ranks:
                    missed.setdefault(silence.rank, {})[rank] = silence
        self.missed = missed
        return reports

    def ask(self, request: bytes, seconds: float) -> dict[int, bytes]:
        """Sends the request directly to every rank, and returns the answers that arrive in time, by rank."""
        return self._answers_by_rank(self._client.ask(self.ranks.values(), request, seconds))

    def _answers_by_rank(self, answers: dict[str, bytes]) -> dict[int, bytes]:
        return {rank: answers[at.name] for rank, at in self.ranks.items() if at.name in answers}


def _guard_of(credentials: list[list[str]] | None) -> Any:
    if not credentials:
        return None
    from ...runtime.security.credentials import Credentials  # These import cryptography.
    from ...runtime.security.guard import Guard

    return Guard(Credentials.from_hex(credentials))


def running_jobs(key: Key | None = None) -> list[RunningJob]:
    """Returns this user's jobs that have a rank on this machine: jobs of several ranks first, then the newest first."""
    answers: list[dict[str, Any]] = []
    unasked, count = on_this_machine(), MAX_DIRECT
    with closing(Client()) as client:
        while unasked:  # An answer names all ranks of its job, which then need not be asked.
            new = [json.loads(answer) for answer in client.ask(unasked[:count], b"job", _FIRST_TIMEOUT).values()]
            client.keep(())
            named = {
                at[0]
                for description in new
                if description["id"] and len(description["ranks"]) > MAX_DIRECT
                for _, at in description["ranks"]
            }
            unasked, count = [each for each in unasked[count:] if each.name not in named], 2 * count
            answers += new
    answers.sort(key=lambda description: (len(description["ranks"]) == 1, description["seconds"]))
    return [
        RunningJob(description, key)
        for description in {description["id"]: description for description in answers if description["id"]}.values()
    ]
