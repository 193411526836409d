"""At a job's end the lowest rank that is left collects the others' reports: for the timeline, and for the breakdown.

This is no collective, since ranks may have died or may hang. Each hands its report in as it ends; the collector fetches
those of ranks that have not ended in time.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress

from ..environment.trace_settings import TraceSettings
from ..logger import log
from . import timeline
from .breakdown import breakdown
from .client import Client
from .monitor import Address
from .report import Report

_REACH = 1.0  # seconds in which a rank that lives answers
_TRANSFER = 60.0  # seconds for all the events of a timeline
_OTHERS = 10.0  # seconds that the others get to end, for a timeline of a job that went well
_MANY = 100_000  # events, which take seconds to write
_CANDIDATES = 64  # lowest ranks, one of which collects


class Ending:
    """report: makes this rank's."""

    def __init__(self, settings: TraceSettings, report: Callable[[], Report]) -> None:
        self._settings, self._report = settings, report
        self._seconds = _TRANSFER if settings.timeline else _REACH
        self._handed_in: dict[int, Report] = {}
        self._fetched = False

    def answer(self, word: str, rest: bytes) -> bytes:
        """To "fetch" and "hand-in", on the monitor's thread."""
        if word == "fetch":
            self._fetched = True
            return self._report().pack()
        report = Report.unpack(rest)
        self._handed_in[report.rank] = report
        return b""

    def run(self, rank: int, ranks: Mapping[int, Address], healthy: bool) -> None:
        """healthy: the program has not raised."""
        if not self._settings.timeline and not (self._settings.breakdown and healthy):
            return
        try:
            with self._protected(), closing(Client()) as client:
                own = self._report()
                if not self._hand_in(client, own, [ranks[lower] for lower in sorted(ranks) if lower < rank]):
                    others = {other: address for other, address in ranks.items() if other > rank}
                    self._write([own, *self._collect(client, others, healthy)], healthy)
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

    def _hand_in(self, client: Client, own: Report, lower: list[Address]) -> bool:
        """False if this rank is the collector."""
        for asked in (lower[:1], lower[1:_CANDIDATES]):
            there = client.ask(asked, b"hello", _REACH) if not self._fetched else {}
            for address in (each for each in asked if each.name in there):
                if client.ask([address], b"hand-in " + own.pack(), self._seconds):
                    return True
        return self._fetched or len(lower) >= _CANDIDATES

    def _collect(self, client: Client, others: Mapping[int, Address], healthy: bool) -> list[Report]:
        until = time.monotonic() + (0 if not self._settings.timeline else _OTHERS if healthy else _REACH)
        while True:
            missing = [address for rank, address in others.items() if rank not in self._handed_in]
            there = client.ask(missing, b"hello", _REACH)
            if not there or time.monotonic() >= until:
                break
            time.sleep(0.05)
        fetched = client.ask([address for address in missing if address.name in there], b"fetch", self._seconds)
        reports = {report.rank: report for report in map(Report.unpack, fetched.values())} | self._handed_in
        return [reports[rank] for rank in sorted(reports)]

    def _write(self, reports: list[Report], healthy: bool) -> None:
        if self._settings.breakdown and self._settings.run_dir and healthy:
            lines = breakdown(reports)
            try:
                (self._settings.run_dir / "breakdown").write_text("\n".join(lines))
            except OSError:  # it is on another machine
                sys.stderr.write("".join(f"pycoll run: {line}\n" for line in lines))
        if self._settings.timeline:
            if (count := sum(len(group.events) for report in reports for group in report.groups)) > _MANY:
                log.warning("writing a timeline of %d operations takes a while", count)
            timeline.write(timeline.chrome_trace(reports), self._settings.timeline)
