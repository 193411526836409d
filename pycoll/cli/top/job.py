"""A job that runs, from outside: a rank on this machine says where the others are, and how to be let in."""

import json
import time
from contextlib import closing
from functools import cached_property
from typing import Any

from ...runtime.monitor.client import Client
from ...runtime.monitor.monitor import Address, access_key, on_this_machine
from ...runtime.monitor.relay import FEW, survey
from ...runtime.monitor.report import Report
from ...runtime.monitor.silences import Missed, Silence
from ...runtime.security.key import Key

_FIRST = 1.0  # seconds for connections and a first answer
_LATER = 0.15  # seconds for an answer, beyond twice what all of them took last
_BY_TREE, _LOOKS = 3.0, 100  # seconds for the answers of more than FEW ranks; and ranks for each further second


class RunningJob:
    """key: of the job, with which all ranks are asked at their ports. Without it, a rank of this machine has told
    the monitors' key or an observer's credentials."""

    def __init__(self, about: dict[str, Any], key: Key | None = None) -> None:
        self.id, self.program, self.run_dir = about["id"], about["program"], about["run_dir"]
        self._by_port = key is not None
        if key:
            self._access = access_key(key)
        else:
            self._access = Key(about["secret"], "given", _guard_of(about["credentials"]), encrypts=about["encrypts"])
        self.ranks = self._addresses(about)
        self._patience, self._generation = _FIRST, 0
        self.missed: Missed = {}  # as of the last look
        self._ended: set[str] = set()  # the names of their monitors, likewise

    @cached_property
    def _client(self) -> Client:
        return Client(by_port=self._by_port)

    @cached_property
    def _local(self) -> set[str]:
        return {address.name for address in on_this_machine()}

    def look(self) -> dict[int, Report]:
        """Report.recent() of the ranks that answer."""
        begin = time.monotonic()
        reports = self._look(self._patience)
        if reports:
            self._patience = min(_LATER + 2 * (self._client.answered - begin), _FIRST)
        newest = max(reports, key=lambda rank: reports[rank].generation, default=None)
        if newest is None:
            self._patience = _FIRST
        elif reports[newest].generation > self._generation and self.update(newest, _FIRST):
            self._generation = reports[newest].generation
            reports = self._look(_FIRST)
        return reports

    def update(self, rank: int, seconds: float) -> bool:
        """Takes the ranks that this one knows. False if it does not answer."""
        answers = self._client.ask([self.ranks[rank]], b"job", seconds)
        for answer in answers.values():
            self.ranks = self._addresses(json.loads(answer))
        return bool(answers)

    def records(self) -> list[Report]:
        """As flight records have them."""
        return [Report.unpack(answer) for answer in self.ask(b"report", 3 * _FIRST).values()]

    def has_ended(self, rank: int) -> bool:
        """As of the last look. A call to a host that is cut off may fail just as one to a rank that has ended."""
        return rank not in self.missed and self.ranks[rank].name in self._ended

    def close(self) -> None:
        self._client.close()

    @property
    def denial(self) -> str:
        """The last that a rank of a secure job has given, or ""."""
        return self._client.denial

    def _addresses(self, about: dict[str, Any]) -> dict[int, Address]:
        return {rank: Address(*at)._replace(access=self._access) for rank, at in sorted(about["ranks"])}

    def _look(self, seconds: float) -> dict[int, Report]:
        reports: dict[int, Report] = {}
        missed: dict[int, dict[int, Silence]] = {}
        addresses = list(self.ranks.values())
        if len(addresses) > FEW:
            seconds = _BY_TREE + len(addresses) / _LOOKS
            addresses.sort(key=lambda address: address.name not in self._local)  # Others may not be able to call here.
        answers, self._ended = survey(self._client, addresses, b"look", seconds)
        for rank, answer in self._by_rank(answers).items():
            silent, _, report = answer.partition(b"\n")
            reports[rank] = Report.unpack(report)
            for silence in map(Silence._make, json.loads(silent)):
                if silence.rank in self.ranks:
                    missed.setdefault(silence.rank, {})[rank] = silence
        self.missed = missed
        return reports

    def ask(self, request: bytes, seconds: float) -> dict[int, bytes]:
        """The answers that came in time, by rank. Each rank is called."""
        return self._by_rank(self._client.ask(self.ranks.values(), request, seconds))

    def _by_rank(self, answers: dict[str, bytes]) -> dict[int, bytes]:
        return {rank: answers[at.name] for rank, at in self.ranks.items() if at.name in answers}


def _guard_of(credentials: list[list[str]] | None) -> Any:
    if not credentials:
        return None
    from ...runtime.security.credentials import Credentials  # These import cryptography.
    from ...runtime.security.guard import Guard

    return Guard(Credentials.from_hex(credentials))


def running_jobs(key: Key | None = None) -> list[RunningJob]:
    """That have a rank of this user on this machine: those of several ranks first, and of these the newest."""
    answers: list[dict[str, Any]] = []
    unasked, count = on_this_machine(), FEW
    with closing(Client()) as client:
        while unasked:  # An answer names all ranks of its job, which then need not be asked.
            new = [json.loads(answer) for answer in client.ask(unasked[:count], b"job", _FIRST).values()]
            client.keep(())
            named = {at[0] for about in new if about["id"] and len(about["ranks"]) > FEW for _, at in about["ranks"]}
            unasked, count = [each for each in unasked[count:] if each.name not in named], 2 * count
            answers += new
    answers.sort(key=lambda about: (len(about["ranks"]) == 1, about["seconds"]))
    return [RunningJob(about, key) for about in {about["id"]: about for about in answers if about["id"]}.values()]
