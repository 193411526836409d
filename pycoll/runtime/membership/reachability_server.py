"""A member tells its newcomers whom to probe, keeps their reports, and dials newcomers that cannot dial its host."""

import json
import math
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from ...errors import TransportError
from ..control.connection import Connection
from ..control.server import reply
from ..security.key import Key
from .directory import Directory
from .prober import INTERVAL, MISSED, Prober, limit_retransmission
from .reachability import PEERS, Peers, Report, Status

# hosts or newcomers for which the interval grows by one step, to bound the heartbeats a second
_HOSTS_PER_INTERVAL = 32
_SILENCE_TIMEOUT = 30.0  # seconds of silence after which a newcomer is dropped, or no longer dialed
# A grow() that comes _RARE_GROW_GAP seconds after the last one waits _PROBE_WAIT_SECONDS for probes, since the next may
# be far off. It does so once in _PROBE_WAIT_INTERVAL at most.
_RARE_GROW_GAP, _PROBE_WAIT_SECONDS, _PROBE_WAIT_INTERVAL = 0.5, 0.1, 5.0


@dataclass
class _Newcomer:
    report: Report
    reported: float = 0.0
    sent: Peers | None = None


class ReachabilityServer:
    """A member's side of the reachability probes.

    handle_report() runs on the control server's thread. The other methods run on the thread that calls grow().
    """

    def __init__(self, directory: Directory, key: Key) -> None:
        self._directory, self._key = directory, key
        self._newcomers_changed = threading.Condition()
        self._newcomers: dict[Connection, _Newcomer] = {}
        self._all_newcomers: Sequence[Status] = ()  # the newcomers at all members, as of the last grow()
        self._peers = Peers({}, {}, INTERVAL)
        self._prober: Prober | None = None
        self._last_share_time = self._last_wait_time = -math.inf

    def send(self, caller: Connection, payload: bytes) -> None:
        """Replies to a newcomer under the lock.

        Two threads write to the connection, and messages must be sent in the order in which they were signed.
        """
        with self._newcomers_changed:
            reply(caller, payload)

    def handle_report(self, caller: Connection, body: bytes) -> None:
        report = Report.parse(body)
        with self._newcomers_changed:
            if caller not in self._newcomers:
                limit_retransmission(caller, _SILENCE_TIMEOUT)
                self._newcomers[caller] = _Newcomer(report)
                self._update_peers()
            self._newcomers[caller].report, self._newcomers[caller].reported = report, time.monotonic()
            self._send_peers(caller)
            self._newcomers_changed.notify()

    def callers(self, but: Sequence[Connection]) -> list[Connection]:
        """Returns the newcomers that are still connected, except those in `but`."""
        if not self._newcomers:
            return []
        with self._newcomers_changed:
            self._update_peers()
            return [caller for caller in self._newcomers.keys() - but if caller.may_wait("reach")]

    def was_cut_off(self, caller: Connection) -> bool:
        newcomer = self._newcomers.get(caller)
        return bool(newcomer and newcomer.report.was_cut_off)

    def statuses(self, callers: Sequence[Connection]) -> list[Status]:
        """Returns the Status of each newcomer in `callers`.

        It is computed against the current members, which may differ from the members that the newcomer has probed.
        """
        with self._newcomers_changed:
            if callers:
                self._update_peers()
            return [self._status(self._newcomers[each]) if each in self._newcomers else Status() for each in callers]

    @property
    def may_wait(self) -> bool:
        """Whether this grow() may wait in await_probes(), which is rate-limited. Read it before calling share()."""
        now = time.monotonic()
        return now > self._last_share_time + _RARE_GROW_GAP and now > self._last_wait_time + _PROBE_WAIT_INTERVAL

    def share(self, statuses: Sequence[Status]) -> None:
        """Tells this member's newcomers which hosts to probe, and probes newcomers that cannot connect to this host.

        statuses: the newcomers that wait at any member. Probes of other newcomers are stopped.
        """
        self._all_newcomers, self._last_share_time = statuses, time.monotonic()
        if statuses:
            with self._newcomers_changed:
                self._update_peers()
                for caller in self._newcomers:
                    self._send_peers(caller)
        targets = [(each.host, each.addresses) for each in statuses if self._directory.host in each.undialed]
        if not (targets and self._directory.is_first_on_host()):
            self.close()
            return
        with suppress(OSError, TransportError):  # A lack of threads or descriptors must not fail the members' grow().
            if self._prober is None or self._prober.closed:
                self._prober = Prober(self._key, self._end_if_unused)
            self._prober.probe(targets, self._peers.interval)

    def await_probes(self) -> None:
        """Waits briefly until the newcomers at this member reach all members and each other."""

        def is_done() -> bool:
            statuses, hosts = map(self._status, self._newcomers.values()), self._peers.newcomers.keys()
            return all(each.is_ready and hosts <= set(each.others) for each in statuses)

        self._last_wait_time = time.monotonic()
        with self._newcomers_changed:
            self._newcomers_changed.wait_for(is_done, _PROBE_WAIT_SECONDS)

    def close(self) -> None:
        """Stops dialing newcomers."""
        if self._prober:
            self._prober.close()
            self._prober = None

    def _end_if_unused(self, prober: Prober) -> None:
        """Closes the prober if it has long had no answer and no share() call.

        Normally the next grow() closes it, but there may never be another grow().
        """
        if (
            time.monotonic()
            > max([self._last_share_time, *prober.answered.values()]) + _SILENCE_TIMEOUT + prober.interval
        ):
            prober.close()

    def _status(self, newcomer: _Newcomer) -> Status:
        report, members = newcomer.report, self._peers.members.keys()
        is_fresh = time.monotonic() < newcomer.reported + MISSED * self._peers.interval
        reached = {*report.dialed, *report.heard} if is_fresh else set()
        undialed, others = [*members - report.dialed], [*reached - members]
        return Status(report.host, report.addresses, members <= reached, undialed, others, report.host not in members)

    def _update_peers(self) -> None:
        self._newcomers = {caller: each for caller, each in self._newcomers.items() if not caller.closed}
        members = self._directory.hosts()
        known: list[Status | Report] = [*self._all_newcomers, *(each.report for each in self._newcomers.values())]
        others = {each.host: each.addresses for each in known if each.addresses and each.host not in members}
        load = max(len(members) + len(others), len(self._all_newcomers), len(self._newcomers))
        if (peers := Peers(members, others, INTERVAL * math.ceil(load / _HOSTS_PER_INTERVAL))) != self._peers:
            self._peers = peers

    def _send_peers(self, caller: Connection) -> None:
        if self._newcomers[caller].sent is not self._peers:
            self._newcomers[caller].sent = self._peers
            reply(caller, PEERS + json.dumps(self._peers).encode())
