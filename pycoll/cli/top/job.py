"""A job that runs, from outside: a rank on this machine says where the others are, and how to be let in."""

from __future__ import annotations

import json
import time
from contextlib import closing
from functools import cached_property
from typing import Any

from ...trace.client import Client
from ...trace.monitor import Address, on_this_machine
from ...trace.report import Report
from ...trace.silences import Missed, Silence

_FIRST = 1.0  # seconds for connections and a first answer
_LATER = 0.15  # seconds for an answer, beyond twice what all of them took last


class RunningJob:
    def __init__(self, about: dict[str, Any]) -> None:
        self.id, self.program, self.run_dir = about["id"], about["program"], about["run_dir"]
        self._secret = about["secret"]  # Only a rank of this machine tells it.
        self.ranks = _addresses(about, self._secret)
        self._patience, self._generation = _FIRST, 0
        self.missed: Missed = {}  # as of the last look

    @cached_property
    def _client(self) -> Client:
        return Client()

    def look(self) -> dict[int, Report]:
        """Report.recent() of the ranks that answer."""
        begin = time.monotonic()
        reports = self._look(self._patience)
        if reports:
            self._patience = min(_LATER + 2 * (self._client.answered - begin), _FIRST)
        newest = max(reports, key=lambda rank: reports[rank].generation, default=None)
        if newest is None:
            self._patience = _FIRST
        elif reports[newest].generation > self._generation:
            for answer in self._client.ask([self.ranks[newest]], b"job", _FIRST).values():
                self.ranks, self._generation = _addresses(json.loads(answer), self._secret), reports[newest].generation
                reports = self._look(_FIRST)
        return reports

    def records(self) -> list[Report]:
        """As flight records have them."""
        return [Report.unpack(answer) for answer in self._ask(b"report", 3 * _FIRST).values()]

    def has_ended(self, rank: int) -> bool:
        """As of the last look. A call to a host that is cut off may fail just as one to a rank that has ended."""
        return rank not in self.missed and self._client.has_ended(self.ranks[rank])

    def close(self) -> None:
        self._client.close()

    def _look(self, seconds: float) -> dict[int, Report]:
        reports: dict[int, Report] = {}
        missed: dict[int, dict[int, Silence]] = {}
        for rank, answer in self._ask(b"look", seconds).items():
            silent, _, report = answer.partition(b"\n")
            reports[rank] = Report.unpack(report)
            for silence in map(Silence._make, json.loads(silent)):
                if silence.rank in self.ranks:
                    missed.setdefault(silence.rank, {})[rank] = silence
        self.missed = missed
        return reports

    def _ask(self, request: bytes, seconds: float) -> dict[int, bytes]:
        answers = self._client.ask(self.ranks.values(), request, seconds)
        return {rank: answers[at.name] for rank, at in self.ranks.items() if at.name in answers}


def _addresses(about: dict[str, Any], secret: str) -> dict[int, Address]:
    return {rank: Address(*address)._replace(secret=secret) for rank, address in sorted(about["ranks"])}


def running_jobs() -> list[RunningJob]:
    """That have a rank of this user on this machine: those of several ranks first, and of these the newest."""
    with closing(Client()) as client:
        answers = [json.loads(answer) for answer in client.ask(on_this_machine(), b"job", _FIRST).values()]
    answers.sort(key=lambda about: (len(about["ranks"]) == 1, about["seconds"]))
    return [RunningJob(about) for about in {about["id"]: about for about in answers if about["id"]}.values()]
