"""Makes a process observable: it answers queries, writes flight records, and takes part in collecting final reports.

Monitoring must never fail a job: if a socket, thread or file cannot be created, that part of it is skipped.
"""

import errno
import json
import os
import queue
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from ... import _core
from ...base.files import replacing
from ...base.logger import log, named_ranks
from ...base.threads import PerProcess, start_thread
from ...errors import Error
from ..control.shared_port import shared_port
from ..control.sockets import LOOPBACK
from ..environment.trace_settings import TraceSettings
from ..messages.agreement import headline
from ..security.key import Key
from . import clock, flight, relay
from .child_error import call_at_childs_end, childs_error
from .client import Client
from .ending import Ending
from .journal import is_thread, journal
from .monitor import Address, Monitor, access_key
from .report import Report
from .silences import SilenceLog, latest_silences, still_silent

_MAX_EVENTS_PER_LOOK = 512  # per communicator, at most, in the reply to a "look" request
_DRAIN_SECONDS = 0.05  # between two drains of the rings
_RECORD_DELAY = 0.3  # seconds from a failure to its record: survivors must recover first
# A large job gets more seconds for each rank, up to a limit, since it takes longer to recover.
_RECORD_DELAY_PER_RANK, _MAX_RECORD_DELAY = 0.03, 30.0
_MIN_RECORD_INTERVAL = 5.0  # seconds, for programs that keep failing and recovering
_RECORD_TIMEOUT = 0.3  # seconds that a rank gets to write its record
_REVOCATION_TIMEOUT = 1.0  # seconds that ranks get to confirm a revocation list
_REVOCATION_BYTES_PER_TIMEOUT = 4 << 20  # Each multiple of this size adds one _REVOCATION_TIMEOUT.
_REVOCATION_RETRY_SECONDS = 1800.0  # seconds for which the list is resent to ranks that have not confirmed it
_EXIT_WAIT_SECONDS = 10.0  # for a record that is still being written
_RECORDS_REQUESTED = 32  # ranks that a failing rank asks to write their records
_RECORDS_REQUESTED_IF_ALL_FAIL = 2  # The number of ranks that each one asks in a larger job whose ranks all fail.
_SAMPLERS_PER_CLOCK = 2  # ranks of a large job that compare each clock with the reference
_CLOCK_SAMPLE_RATE = 200  # per second, at most, when all ranks sample the reference at once
_METRICS_PORTS_TO_TRY = 256  # that a joining rank tries for its metrics
_SIGUSR1_ALARM, _SILENCE_ALARM = b"s", b"q"  # csrc/trace/alarm.h


class Observer:
    """The monitor, flight recorder and exporters of a process. Each process has one."""

    def __init__(self, settings: TraceSettings) -> None:
        self._settings, self._journal = settings, journal()
        self._journal.keeps_history = settings.timeline is not None
        self._peers: dict[int, Address] = {}  # by number in the job; replaced, never changed
        self._clock = clock.identity()
        self._reference: tuple[str, Address] | None = None  # whose clock the timeline has
        self._clock_samples: list[clock.Sample] = []
        self._clock_ids_by_rank: dict[int, str] = {}  # by number in the job; only of a large job on several clocks
        self._lock = threading.Lock()
        self._progress_at_last_record: object = None  # the rank's progress at its last flight record
        self._recorded_failure_time = 0  # the moment of the last failure that others were asked about
        self._lost_ranks: set[int] = set()  # lost ranks without which this one has continued
        self._survived_at = 0  # when it last survived a loss
        self._has_started_exporters = self._has_ended = self._is_exiting = False
        self.ends_at_exit = False  # although the process is a child of multiprocessing
        self._prometheus: Any = None
        self._ending = Ending(settings, self._final_report)
        self._alarm_reader, self._alarm_writer = socket.socketpair()
        self._alarm_reasons: queue.SimpleQueue[bytes] = queue.SimpleQueue()  # of alarms, for the flight recorder
        self._silence_log = SilenceLog()
        hosts = []
        with suppress(Error):  # the transport says what is wrong with the interface
            hosts = _core.own_hosts(settings.interface)
        bound = (hosts or [LOOPBACK]) if settings.interface else [""]
        self._monitor = Monitor(self._answer, hosts, shared_port(settings.ports) if settings.ports else bound)
        start_thread("pycoll flight recorder", self._run_flight_recorder)
        start_thread("pycoll alarm", self._read_alarms)
        _core.set_alarm(self._alarm_writer.fileno())
        call_at_childs_end(self._end_child, priority=0)

    # ---- Members of the job

    def card(self) -> list[Any]:
        """Returns this rank's monitor address and clock identity, which the other ranks of a new group receive."""
        return [*self._monitor.address[:4], self._clock]

    def introduce(self, cards: Mapping[int, Sequence[Any]], spans_nodes: bool, key: Key) -> None:
        """Records the monitor addresses of a new group's ranks.

        cards: each member's card(), by member number.
        spans_nodes: whether the group has several nodes, in which case this rank's monitor opens its TCP port.
        key: the job's key.
        """
        access, guard = access_key(key), key.guard
        has_port = spans_nodes or bool(guard)  # An admin or an observer shows a certificate, also on this machine.
        if has_port:
            self._monitor.open_port(access)
            self._peers = {rank: address._replace(access=access) for rank, address in self._peers.items()}
            if self._reference:
                self._reference = self._reference[0], self._reference[1]._replace(access=access)
        if guard:
            guard.spread = self._spread_revocations
        known = {address.name for address in self._peers.values()}
        if len(cards) < 2 or all(card[0] in known for card in cards.values()):
            return
        new = {
            rank: Address(name, hosts if has_port else [], port, token, access)
            for rank, (name, hosts, port, token, _) in cards.items()
        }
        self._lost_ranks = self._lost_ranks.difference(new)  # a later job of this process has the same numbers
        names = {address.name for address in new.values()}
        self._peers = {rank: address for rank, address in self._peers.items() if address.name not in names} | new
        self._reference = self._reference or (cards[min(cards)][-1], new[min(cards)])
        if len(self._peers) > relay.MAX_DIRECT and spans_nodes:
            self._clock_ids_by_rank = self._clock_ids_by_rank | {rank: card[-1] for rank, card in cards.items()}

    def forget(self, lost: Collection[int]) -> None:
        """Forgets the monitors of lost ranks, after this rank has continued without them."""
        self._survived_at, self._lost_ranks = clock.now(), self._lost_ranks.union(lost)
        self._peers = {rank: address for rank, address in self._peers.items() if rank not in lost}

    def begin(self, node_rank: int) -> None:
        """Starts event draining, clock sampling, the SIGTERM handler and the exporters, as far as they are needed.

        Called for each new communicator.
        """
        # The flight recorder sleeps until it has events to drain, or a clock to compare with.
        if self._journal.drains or (self._reference and self._reference[0] != self._clock):
            with suppress(OSError):
                self._alarm_writer.send(b" ", socket.MSG_DONTWAIT)
        if self._settings.timeline and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            with suppress(ValueError):  # not on the main thread
                signal.signal(signal.SIGTERM, self._on_sigterm)
        if self._has_started_exporters:
            return
        self._has_started_exporters = True
        if "opentelemetry.sdk.metrics" in sys.modules:
            from .exporters import OpenTelemetry

            OpenTelemetry()
        if self._settings.metrics:
            host, first = self._settings.metrics
            # The first free port is the one that a replacement's predecessor has left.
            ports = range(first, first + _METRICS_PORTS_TO_TRY) if self._journal.is_joining else [first + node_rank]
            self._serve_metrics(host, ports)

    def _serve_metrics(self, host: str, ports: Sequence[int]) -> None:
        from .exporters import serve_prometheus

        for port in ports:
            try:
                self._prometheus = serve_prometheus(host, port, self._settings.metrics_key)
            except (OSError, OverflowError) as error:
                if port != ports[-1] and getattr(error, "errno", None) == errno.EADDRINUSE:
                    continue
                log.warning("init: no metrics are served at %s:%d: %s", host, port, error)
            return

    def _all_monitors(self) -> dict[int, Address]:
        return self._peers or {self._journal.rank: self._monitor.address}

    # ---- Answers

    def _answer(self, request: str, body: bytes, is_local: bool) -> bytes:
        rank_journal = self._journal
        if request == "look":
            silent = json.dumps(still_silent(latest_silences())).encode()  # beside the report, whose layout is stored
            return silent + b"\n" + rank_journal.report(_MAX_EVENTS_PER_LOOK).recent().pack()
        if request == "relay":
            return relay.relay(body, list(self._all_monitors().values()))
        if request == "report":
            return rank_journal.report(flight.EVENTS).pack()
        if request == "record":
            if int(body) not in self._lost_ranks:  # such a rank is expected to fail when it resumes
                self._record()
            return b""
        return self.describe_job(is_local) if request == "job" else self._ending.answer(request, body)

    def describe_job(self, is_local: bool) -> bytes:
        """Returns the job's description as JSON.

        is_local: the caller runs on this machine, as the same user or root. Only then does the description include the
            credentials for the other ranks' monitors.
        """
        rank_journal, access = self._journal, self._monitor.address.access
        description = {
            "id": rank_journal.job,
            "program": " ".join(sys.argv),
            "seconds": (clock.now() - rank_journal.began) / 1e9,
            "run_dir": str(self._settings.run_dir or ""),
            "secret": access.secret if is_local else "",
            "encrypts": access.encrypts,
            "credentials": access.guard.for_observer() if is_local and access.guard else None,
            "ranks": [(rank, each[:4]) for rank, each in self._all_monitors().items()],
        }
        return json.dumps(description).encode()

    def _peers_in_ring_order(self) -> list[Address]:
        """Returns the other ranks' monitors, starting with the next rank and wrapping around."""
        own, peers = self._journal.rank, self._peers
        return [peers[rank] for rank in sorted(peers.keys() - {own}, key=lambda rank: (rank < own, rank))]

    def _spread_revocations(self, lists: bytes) -> None:
        """Forwards certificate revocation lists to the ranks 1, 2, 4, ... places after this one, wrapping around.

        Every rank that gets a new list does the same, so it reaches all ranks. The lists are resent to ranks that do
        not answer, for as long as a job may wait for a silent rank.
        """
        answered: set[str] = set()

        def send_once(seconds: float) -> list[int]:
            """Returns the ranks that have yet to answer."""
            numbers, following = {each.name: rank for rank, each in self._peers.items()}, self._peers_in_ring_order()
            receivers = [following[2**power - 1] for power in range(len(following).bit_length())]
            missing = [each for each in receivers if each.name in numbers.keys() - answered]
            with suppress(OSError), closing(Client(by_port=True)) as client:
                for name, refusal in client.ask(missing, b"revocations " + lists, seconds).items():
                    answered.add(name)
                    if refusal:
                        log.warning("secure: rank %d refuses a revocation list: %s", numbers[name], refusal.decode())
            return [numbers[each.name] for each in missing if each.name not in answered]

        def retry() -> None:
            until, seconds = time.monotonic() + _REVOCATION_RETRY_SECONDS, 10 * first
            while (silent := send_once(seconds)) and time.monotonic() < until:
                time.sleep(_REVOCATION_TIMEOUT)
                seconds += first  # A slow link needs longer.
            if silent:
                log.warning("secure: a revocation list never reached %s; copy it there", named_ranks(silent))

        if silent := send_once(first := _REVOCATION_TIMEOUT * (1 + len(lists) / _REVOCATION_BYTES_PER_TIMEOUT)):
            log.warning(
                "secure: %s did not confirm a revocation list within %.1f s; it is sent again for %g s",
                *(named_ranks(silent), first, _REVOCATION_RETRY_SECONDS),
            )
            start_thread("pycoll revocations", retry)

    def history(self) -> Report:
        """Returns Journal.history(), with this rank's measured offsets from the timeline's reference clock."""
        report = self._journal.history()
        report.reference, report.samples = (
            self._reference[0] if self._reference else self._clock,
            list(self._clock_samples),
        )
        return report

    def _final_report(self) -> Report:
        return self.history() if self._settings.timeline else self._journal.report(0)

    def sample_clock(self) -> None:
        if self._reference and self._reference[0] != self._clock and (turn := self._sampling_turn()) is not None:
            time.sleep(turn / _CLOCK_SAMPLE_RATE)
            with suppress(OSError), closing(Client()) as client:
                self._clock_samples += filter(None, [client.sample_clock(self._reference[1], 1.0)])

    def _sampling_turn(self) -> int | None:
        """Returns this rank's position in the order in which a large job's ranks sample the reference clock.

        Returns None if enough other ranks that share its clock do the sampling.
        """
        counts: Counter[str] = Counter()
        for rank in sorted(self._peers.keys() & self._clock_ids_by_rank.keys()):
            if rank == self._journal.rank:
                return counts.total() if counts[self._clock] < _SAMPLERS_PER_CLOCK else None
            counts[self._clock_ids_by_rank[rank]] = min(counts[self._clock_ids_by_rank[rank]] + 1, _SAMPLERS_PER_CLOCK)
        return 0

    # ---- Alarms

    def _read_alarms(self) -> None:
        """Runs the thread that reads the core's alarms, logs silent ranks, and queues the rest for the flight recorder.

        The flight recorder's thread cannot log silent ranks, since it may itself be waiting for one.
        """
        with suppress(OSError):  # the program has closed all its descriptors
            while True:
                self._alarm_reader.settimeout(self._silence_log.update(latest_silences(), time.monotonic()))
                with suppress(TimeoutError):
                    if not (reasons := self._alarm_reader.recv(4096)):
                        return
                    if reasons := reasons.replace(_SILENCE_ALARM, b""):
                        self._alarm_reasons.put(reasons)

    # ---- Flight records

    def _run_flight_recorder(self) -> None:
        due, earliest, next_sample = float("inf"), 0.0, 0.0
        with suppress(OSError):  # the program has closed all its descriptors
            while True:
                reasons = b""
                until_due = max(due - time.monotonic(), 0) if due < float("inf") else None
                with suppress(queue.Empty):
                    reasons = self._alarm_reasons.get(timeout=_DRAIN_SECONDS if self._journal.drains else until_due)
                now = time.monotonic()
                if _SIGUSR1_ALARM in reasons and (file := self._record(again=True)):
                    log.info("SIGUSR1: the flight record is in %s", file)  # MPICH sends it whenever a rank ends early
                    self._ask_for_records()
                if reasons and self._has_new_failure():
                    delay = min(
                        _RECORD_DELAY + _RECORD_DELAY_PER_RANK * max(len(self._peers) - _RECORDS_REQUESTED, 0),
                        _MAX_RECORD_DELAY,
                    )
                    due = min(due, max(now + delay, earliest))
                if now >= due:
                    due, earliest = float("inf"), now + _MIN_RECORD_INTERVAL
                    self.record_failure()
                self._journal.drain()
                if self._reference and now >= next_sample:
                    self.sample_clock()  # All ranks together sample the reference at most eight times a second.
                    again = self._settings.timeline and self._clock_samples
                    next_sample = now + max(1, len(self._peers) / 8) if again else float("inf")

    def _last_failure_time(self) -> int:
        return max((group.report(0).failure.at for group in self._journal.groups), default=0)

    def _has_new_failure(self) -> bool:
        return self._last_failure_time() > self._recorded_failure_time

    def record_failure(self) -> None:
        """Writes a flight record if there was a failure since the last call, and asks other ranks to write theirs.

        They must be asked because a rank that hangs knows of no failure. If the job has continued after a lost rank,
        only a short record is written and nobody is asked: all survivors know of the loss, and are training again.
        """
        if (self._has_new_failure() or self._journal.error) and (self._peers or self._settings.flight_dir):
            failure = self._last_failure_time()
            if failure < self._survived_at and not self._journal.error:
                self._record(flight.FEW_EVENTS)
            else:
                self._record()
                is_shared = self._has_new_failure() and len(self._peers) > _RECORDS_REQUESTED + 1
                self._ask_for_records(_RECORDS_REQUESTED_IF_ALL_FAIL if is_shared else _RECORDS_REQUESTED)
            self._recorded_failure_time = failure

    def _record(self, events: int = flight.EVENTS, again: bool = False) -> Path | None:
        """Writes a flight record and returns its path, or None if none was written.

        events: the most events to include from each communicator.
        again: write it even if nothing has happened since the last record.
        """
        with self._lock:
            if self._is_exiting:
                return None
            report = self._journal.report(events)
            groups = [(group.begun, group.failure.at) for group in report.groups]
            progress = events, report.error, report.now // 10**9, groups
            if progress == self._progress_at_last_record and not again:
                return None
            self._progress_at_last_record = progress
            try:
                file = flight.write(report, self._settings.flight_dir, self._settings.flight_prefix)
            except OSError as error:
                log.warning("no flight record was written: %s", error)
                return None
            # All ranks share this file, and any of them may be ended while it writes.
            with suppress(OSError):
                if (run_dir := self._settings.run_dir) and run_dir.is_dir():  # else it is on another machine
                    with replacing(run_dir / "flight") as draft:
                        draft.write_text(str(file.parent))
            return file

    def _ask_for_records(self, count: int = _RECORDS_REQUESTED) -> None:
        with suppress(OSError), closing(Client()) as client:
            client.ask(self._peers_in_ring_order()[:count], b"record %d" % self._journal.rank, _RECORD_TIMEOUT)

    # ---- The end

    def end(self, healthy: bool) -> None:
        """Writes the last flight record and submits the final report. Called at exit, after the communicators close."""
        if self._has_ended:
            return
        self._has_ended = True
        self.record_failure()
        self._journal.drain()
        if self._settings.timeline:
            self.sample_clock()
        alone_among_others = not self._peers and (self._journal.is_joining or os.environ.get("WORLD_SIZE", "1") != "1")
        if self._journal.groups and not alone_among_others:
            self._ending.run(self._journal.rank, self._all_monitors(), healthy)

    def finish_records(self) -> None:
        """Stops new flight records, and waits for one being written, so that no temporary file is left at exit."""
        self._is_exiting = True
        self._silence_log.close(latest_silences())
        if self._lock.acquire(timeout=_EXIT_WAIT_SECONDS):
            self._lock.release()

    def _on_sigterm(self, number: int, _frame: object) -> None:
        """Handles SIGTERM by exiting through end(), unless the process is already doing so."""
        if threading.main_thread().is_alive() and not self._has_ended:
            raise SystemExit(128 + number)

    def _end_child(self) -> None:
        """Runs end() and finish_records() when a multiprocessing child exits.

        multiprocessing hides the child's exception from exit handlers, and runs none in a forked child.
        """
        if self.ends_at_exit:
            return
        if (error := childs_error()) is not None:
            self._journal.error = headline(error)
        self.end(not self._journal.error)
        self.finish_records()

    def abandon(self) -> None:
        """Closes the inherited sockets and restores the SIGTERM handler in a forked child."""
        _core.set_alarm(-1)
        if signal.getsignal(signal.SIGTERM) == self._on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._monitor.abandon()
        for each in (self._alarm_reader, self._alarm_writer, *([self._prometheus.socket] if self._prometheus else [])):
            each.close()


_observer = PerProcess(Observer.abandon)


def observer(settings: TraceSettings | None = None) -> Observer | None:
    """Returns this process's Observer, or None if it has none or the calling rank is a thread.

    The first call whose `settings` enable monitoring creates it.
    """
    if is_thread():
        return None
    try:
        return _observer.get(lambda: Observer(settings)) if settings and settings.monitors else _observer.made
    except (OSError, Error) as error:
        log.info("init: this rank cannot be monitored while it runs: %s", error)
        return None
