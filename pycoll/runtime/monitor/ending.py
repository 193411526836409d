"""At a job's end the lowest rank that is left collects the others' reports: for the timeline, and for the breakdown.

This is no collective, since ranks may have died or may hang. Each hands its report in as it ends; the collector fetches
those of ranks that have not ended in time. More than 16 ranks hand them in along a tree: a rank holds those of the
ranks below it until it ends itself, or is asked.

A rank that was stopped or cut off cannot know whether another one has collected, and collects what it can reach. So the
files decide: none is replaced by one of the same job that has fewer ranks.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from ...base.files import folder_lock
from ...base.logger import log
from ..control.server import is_replying
from ..environment.trace_settings import TraceSettings
from . import timeline
from .breakdown import breakdown
from .client import Client
from .monitor import Address
from .relay import DEGREE, FEW, Bundle, pack, unpack
from .report import Report

_REACH = 1.0  # seconds in which a rank that lives answers
_TRANSFER = 60.0  # seconds for all the events of a timeline
_OTHERS = 10.0  # seconds that the others get to end, for a timeline of a job that went well
_MANY = 100_000  # events, which take seconds to write
_CANDIDATES = 64  # lowest ranks, one of which collects
_HELD = 64 << 20  # bytes of reports above which a rank of the tree takes no more, since they go on in one message
_REFUSED = b"no"


class Ending:
    """report: makes this rank's."""

    def __init__(self, settings: TraceSettings, report: Callable[[], Report]) -> None:
        self._settings, self._report = settings, report
        self._seconds = _TRANSFER if settings.timeline else _REACH
        self._handed_in: Bundle = {}  # by the ranks' numbers
        self._fetched = False
        self._has_passed_on = False  # What came now would stay here.
        self._lock, self._news = threading.Lock(), threading.Event()

    def answer(self, word: str, rest: bytes) -> bytes:
        """To "fetch" and "hand-in", on the monitor's thread."""
        if word == "fetch":
            self._fetched = True
            return self._pass_on(self._report())
        reports, (may_refuse,) = unpack(rest)
        with self._lock:
            if may_refuse and (self._has_passed_on or sum(map(len, self._handed_in.values())) > _HELD):
                return _REFUSED
            self._handed_in = self._handed_in | reports
        self._news.set()
        return b""

    def _pass_on(self, own: Report, may_refuse: bool = False) -> bytes:
        with self._lock:
            self._has_passed_on = True
            return pack(self._handed_in | {str(own.rank): own.pack()}, may_refuse)

    def run(self, rank: int, ranks: Mapping[int, Address], healthy: bool) -> None:
        """healthy: the program has not raised."""
        if not self._settings.timeline and not (self._settings.breakdown and healthy):
            return
        patience = _OTHERS if self._settings.timeline and healthy else _REACH
        try:
            with self._protected(), closing(Client()) as client, self._answering(client, ranks.get(rank)):
                own, lower = self._report(), [ranks[other] for other in sorted(ranks) if other < rank]
                if len(ranks) > FEW:
                    self._await_children(client, ranks, len(lower))
                    if self._hand_up(client, own, lower):
                        return
                if not self._hand_in(client, own, lower, patience):
                    others = {other: address for other, address in ranks.items() if other > rank}
                    self._write([own, *self._collect(client, others, patience)], healthy)
        except OSError as error:
            log.warning("the job's %s was not written: %s", "timeline" if self._settings.timeline else "time", error)

    @contextmanager
    def _protected(self) -> Iterator[None]:
        """`pycoll run` waits for a process that has this file."""
        with ExitStack() as stack:
            if self._settings.run_dir:
                file = self._settings.run_dir / f"writing.{os.getpid()}"
                with suppress(OSError):  # it is on another machine
                    file.touch()
                    stack.callback(file.unlink, missing_ok=True)
            yield

    @contextmanager
    def _answering(self, client: Client, own: Address | None) -> Iterator[None]:
        """Replies leave before the rank does: else a rank would collect anew, or the collector would miss a report."""
        try:
            yield
        finally:
            until = time.monotonic() + self._seconds
            if own and (self._handed_in or self._fetched):
                client.ask([own], b"hello", max(self._seconds, _OTHERS))  # The monitor replies in order.
            while self._fetched and is_replying() and time.monotonic() < until:
                time.sleep(0.01)

    def _await_children(self, client: Client, ranks: Mapping[int, Address], place: int) -> None:
        """Ranks often end together. The higher a rank is in the tree, the longer it waits for those that live."""
        children = sorted(ranks)[DEGREE * place + 1 : DEGREE * (place + 1) + 1]
        until, first = time.monotonic(), place
        while (first := DEGREE * first + 1) < len(ranks):
            until += _REACH
        while (left := until - time.monotonic()) > 0 and not self._fetched:
            self._news.clear()
            missing = [ranks[child] for child in children if str(child) not in self._handed_in]
            if not client.ask(missing, b"hello", min(left, _REACH)):
                return
            self._news.wait(min(left, _REACH / 4))

    def _hand_up(self, client: Client, own: Report, lower: list[Address]) -> bool:
        """To the nearest rank above this one that takes them, but for the root."""
        place = len(lower)
        while (place := (place - 1) // DEGREE) > 0 and not self._fetched:
            if client.ask([lower[place]], b"hello", _REACH):
                answers = client.ask([lower[place]], b"hand-in " + self._pass_on(own, may_refuse=True), self._seconds)
                if answers.get(lower[place].name) == b"":
                    return True
        return False

    def _hand_in(self, client: Client, own: Report, lower: list[Address], patience: float) -> bool:
        """False if this rank is the collector. patience: seconds for a rank that is silent, but has not ended."""
        for asked in (lower[:1], lower[1:_CANDIDATES]):
            there = client.ask(asked, b"hello", patience) if not self._fetched else {}
            for address in (each for each in asked if each.name in there):
                if client.ask([address], b"hand-in " + self._pass_on(own), self._seconds):
                    return True
        return self._fetched or len(lower) >= _CANDIDATES

    def _collect(self, client: Client, others: Mapping[int, Address], patience: float) -> list[Report]:
        until = time.monotonic() + (patience if self._settings.timeline else 0)
        while True:
            missing = [address for rank, address in others.items() if str(rank) not in self._handed_in]
            there = client.ask(missing, b"hello", _REACH)
            if time.monotonic() >= until or all(map(client.has_ended, missing)):
                break
            time.sleep(0.05)
        fetched = client.ask([address for address in missing if address.name in there], b"fetch", self._seconds)
        reports = {rank: each for packed in fetched.values() for rank, each in unpack(packed)[0].items()}
        reports |= self._handed_in
        return [Report.unpack(reports[rank]) for rank in sorted(reports, key=int)]

    def _write(self, reports: list[Report], healthy: bool) -> None:
        if self._settings.breakdown and self._settings.run_dir and healthy:
            lines = breakdown(reports)
            try:
                _leave_breakdown(self._settings.run_dir, reports, lines)
            except OSError:  # it is on another machine
                sys.stderr.write("".join(f"pycoll run: {line}\n" for line in lines))
        if self._settings.timeline:
            if (count := sum(len(group.events) for report in reports for group in report.groups)) > _MANY:
                log.warning("writing a timeline of %d operations takes a while", count)
            trace = timeline.chrome_trace(reports)
            trace["pycoll"]["job"] = reports[0].job
            timeline.write(trace, self._settings.timeline)


def _leave_breakdown(folder: Path, reports: list[Report], lines: list[str]) -> None:
    """For `pycoll run`, unless it has one of more ranks of this job. Raises OSError."""
    job = reports[0].job
    with folder_lock(folder):
        if all(int(mark.suffix[1:]) <= len(reports) for mark in folder.glob(f"collected.{job}.*")):
            (folder / f"collected.{job}.{len(reports)}").touch()
            (folder / "breakdown").write_text("\n".join(lines))
