"""Collects the ranks' final reports on the lowest surviving rank, for the timeline and the time breakdown.

This is not a collective, since ranks may have died or may hang. Each rank sends its report as it exits, and the
collector fetches the reports of ranks that have not exited in time. With more than 16 ranks, reports travel up a tree:
a rank holds its descendants' reports until it exits or is asked for them.

A rank that was stopped or cut off cannot know whether another rank has collected already, so it collects what it can
reach. An output file is therefore never replaced by one of the same job with fewer ranks.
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
from .relay import DEGREE, MAX_DIRECT, Bundle, pack, unpack
from .report import Report

_PING_SECONDS = 1.0  # in which a live rank answers
_TRANSFER_SECONDS = 60.0  # for all the events of a timeline
_PEER_EXIT_SECONDS = 10.0  # that the other ranks get to end, for a timeline of a job that went well
_MANY_EVENTS = 100_000  # More take seconds to write.
_COLLECTOR_CANDIDATES = 64  # lowest ranks, one of which collects
# A rank of the tree accepts no more reports above this, since it forwards them in one message.
_MAX_HELD_BYTES = 64 << 20
_REFUSAL_REPLY = b"no"


class Ending:
    """One rank's part in collecting all ranks' reports at the job's end. The lowest live rank is the collector.

    report: returns this rank's report.
    """

    def __init__(self, settings: TraceSettings, report: Callable[[], Report]) -> None:
        self._settings, self._make_report = settings, report
        self._transfer_timeout = _TRANSFER_SECONDS if settings.timeline else _PING_SECONDS
        self._received_reports: Bundle = {}  # by the ranks' numbers
        self._was_fetched = False
        self._has_forwarded_reports = False  # A report that arrived now would never be forwarded.
        self._lock, self._report_arrived = threading.Lock(), threading.Event()

    def answer(self, request: str, body: bytes) -> bytes:
        """Answers another rank's request, on the monitor's thread.

        "fetch" asks for this rank's report and the reports that it holds. "hand-in" delivers reports to this rank.
        """
        if request == "fetch":
            self._was_fetched = True
            return self._pack_reports(self._make_report())
        reports, (may_refuse,) = unpack(body)
        with self._lock:
            if may_refuse and (
                self._has_forwarded_reports or sum(map(len, self._received_reports.values())) > _MAX_HELD_BYTES
            ):
                return _REFUSAL_REPLY
            self._received_reports = self._received_reports | reports
        self._report_arrived.set()
        return b""

    def _pack_reports(self, own: Report, may_refuse: bool = False) -> bytes:
        with self._lock:
            self._has_forwarded_reports = True
            return pack(self._received_reports | {str(own.rank): own.pack()}, may_refuse)

    def run(self, rank: int, ranks: Mapping[int, Address], healthy: bool) -> None:
        """Sends this rank's report to the collector, or as the collector gathers all reports and writes the output.

        healthy: the program has not raised an exception.
        """
        if not self._settings.timeline and not (self._settings.breakdown and healthy):
            return
        timeout = _PEER_EXIT_SECONDS if self._settings.timeline and healthy else _PING_SECONDS
        try:
            with (
                self._mark_as_writing(),
                closing(Client()) as client,
                self._flush_replies_after(client, ranks.get(rank)),
            ):
                own, lower = self._make_report(), [ranks[other] for other in sorted(ranks) if other < rank]
                if len(ranks) > MAX_DIRECT:
                    self._await_children(client, ranks, len(lower))
                    if self._send_to_ancestor(client, own, lower):
                        return
                if not self._send_to_collector(client, own, lower, timeout):
                    others = {other: address for other, address in ranks.items() if other > rank}
                    self._write([own, *self._collect(client, others, timeout)], healthy)
        except OSError as error:
            log.warning("the job's %s was not written: %s", "timeline" if self._settings.timeline else "time", error)

    @contextmanager
    def _mark_as_writing(self) -> Iterator[None]:
        """Creates a marker file for the duration of the block. `pycoll run` waits for a process that has one."""
        with ExitStack() as stack:
            if self._settings.run_dir:
                file = self._settings.run_dir / f"writing.{os.getpid()}"
                with suppress(OSError):  # it is on another machine
                    file.touch()
                    stack.callback(file.unlink, missing_ok=True)
            yield

    @contextmanager
    def _flush_replies_after(self, client: Client, own: Address | None) -> Iterator[None]:
        """After the block, waits until this rank's monitor has sent its pending replies.

        If the process exited first, a rank that handed in its report would start collecting itself, or the collector
        would miss the report that it fetched.
        """
        try:
            yield
        finally:
            until = time.monotonic() + self._transfer_timeout
            if own and (self._received_reports or self._was_fetched):
                # The monitor replies in order.
                client.ask([own], b"hello", max(self._transfer_timeout, _PEER_EXIT_SECONDS))
            while self._was_fetched and is_replying() and time.monotonic() < until:
                time.sleep(0.01)

    def _await_children(self, client: Client, ranks: Mapping[int, Address], index: int) -> None:
        """Waits for the reports of this rank's live children in the collection tree, since ranks often exit together.

        A rank that is higher in the tree waits longer.
        index: this rank's position among the sorted `ranks`.
        """
        children = sorted(ranks)[DEGREE * index + 1 : DEGREE * (index + 1) + 1]
        until, first = time.monotonic(), index
        while (first := DEGREE * first + 1) < len(ranks):
            until += _PING_SECONDS
        while (left := until - time.monotonic()) > 0 and not self._was_fetched:
            self._report_arrived.clear()
            missing = [ranks[child] for child in children if str(child) not in self._received_reports]
            if not client.ask(missing, b"hello", min(left, _PING_SECONDS)):
                return
            self._report_arrived.wait(min(left, _PING_SECONDS / 4))

    def _send_to_ancestor(self, client: Client, own: Report, lower: list[Address]) -> bool:
        """Sends this rank's report, and those it holds, to its nearest ancestor that accepts them.

        The root of the collection tree is not tried. Returns whether an ancestor accepted them.
        """
        index = len(lower)
        while (index := (index - 1) // DEGREE) > 0 and not self._was_fetched:
            if client.ask([lower[index]], b"hello", _PING_SECONDS):
                answers = client.ask(
                    [lower[index]], b"hand-in " + self._pack_reports(own, may_refuse=True), self._transfer_timeout
                )
                if answers.get(lower[index].name) == b"":
                    return True
        return False

    def _send_to_collector(self, client: Client, own: Report, lower: list[Address], timeout: float) -> bool:
        """Sends this rank's report, and those it holds, to the lowest live rank.

        Returns False if this rank must collect the reports itself.
        timeout: seconds to wait for a rank that does not answer, but has not exited.
        """
        for asked in (lower[:1], lower[1:_COLLECTOR_CANDIDATES]):
            alive = client.ask(asked, b"hello", timeout) if not self._was_fetched else {}
            for address in (each for each in asked if each.name in alive):
                if client.ask([address], b"hand-in " + self._pack_reports(own), self._transfer_timeout):
                    return True
        return self._was_fetched or len(lower) >= _COLLECTOR_CANDIDATES

    def _collect(self, client: Client, others: Mapping[int, Address], timeout: float) -> list[Report]:
        until = time.monotonic() + (timeout if self._settings.timeline else 0)
        while True:
            missing = [address for rank, address in others.items() if str(rank) not in self._received_reports]
            alive = client.ask(missing, b"hello", _PING_SECONDS)
            if time.monotonic() >= until or all(map(client.has_ended, missing)):
                break
            time.sleep(0.05)
        fetched = client.ask(
            [address for address in missing if address.name in alive], b"fetch", self._transfer_timeout
        )
        reports = {rank: each for packed in fetched.values() for rank, each in unpack(packed)[0].items()}
        reports |= self._received_reports
        return [Report.unpack(reports[rank]) for rank in sorted(reports, key=int)]

    def _write(self, reports: list[Report], healthy: bool) -> None:
        if self._settings.breakdown and self._settings.run_dir and healthy:
            lines = breakdown(reports)
            try:
                _write_breakdown(self._settings.run_dir, reports, lines)
            except OSError:  # it is on another machine
                sys.stderr.write("".join(f"pycoll run: {line}\n" for line in lines))
        if self._settings.timeline:
            if (count := sum(len(group.events) for report in reports for group in report.groups)) > _MANY_EVENTS:
                log.warning("writing a timeline of %d operations takes a while", count)
            trace = timeline.chrome_trace(reports)
            trace["pycoll"]["job"] = reports[0].job
            timeline.write(trace, self._settings.timeline)


def _write_breakdown(folder: Path, reports: list[Report], lines: list[str]) -> None:
    """Writes the time breakdown for `pycoll run` to print, unless one that covers more ranks of this job exists.

    Raises OSError if `folder` cannot be written.
    """
    job = reports[0].job
    with folder_lock(folder):
        if all(int(mark.suffix[1:]) <= len(reports) for mark in folder.glob(f"collected.{job}.*")):
            (folder / f"collected.{job}.{len(reports)}").touch()
            (folder / "breakdown").write_text("\n".join(lines))
