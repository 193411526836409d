"""Probes a joining process's connectivity to its future peers, and reports it to the member that it has contacted."""

import json
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress

from ... import _core
from ...base.logger import counted
from ..control.connection import Connection
from ..control.server import Listener
from ..control.shared_port import shared_port
from ..control.sockets import LOOPBACK, allow_descriptors, bind
from ..environment.settings import Settings
from .prober import INTERVAL, MISSED, UNACKNOWLEDGED, Prober, answer_probe, limit_retransmission, own_host
from .reachability import Peers, Report

_SEND_TIMEOUT = 1.0  # seconds for a report
_OUTAGE_SECONDS = 1.0  # seconds without reaching all members that count as an outage
_MOST_NAMED_HOSTS = 4  # the most hosts that a message names
_SPARE_DESCRIPTORS = 256  # descriptors


class ReachabilityClient:
    """Runs a joining process's connectivity probes, and sends the results to the member that it has contacted.

    contact: the connection to that member.
    since: the time.monotonic() at which this process first asked to join.

    Raises OSError or TransportError if its sockets or its thread cannot be created.
    """

    def __init__(self, contact: Connection, settings: Settings, since: float) -> None:
        self._member_connection, self._host = contact, own_host()
        self._peers = Peers({}, {}, INTERVAL)
        self._last_probe_times: dict[str, float] = {}  # when each host's last probe arrived
        self._all_reached_time, self._was_cut_off = since, False
        self._last_sent_report, self._next_report_time, self._report_lock = b"", 0.0, threading.Lock()
        self._addresses: list[str] = []
        limit_retransmission(contact, UNACKNOWLEDGED)
        with ExitStack() as stack:
            self._listen(settings, stack)
            self._prober = Prober(settings.key, self._send_report)
            stack.callback(self._prober.close)
            self._send_report(self._prober)  # The member must have a report before the next request.
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()

    def follow(self, message: bytes) -> None:
        """Starts probing the hosts in the member's latest Peers message."""
        self._peers = peers = Peers(*json.loads(message))
        hosts = peers.newcomers | {host: addresses for host, (_, addresses) in peers.members.items()}
        hosts.pop(self._host, None)
        allow_descriptors(2 * len(hosts) + _SPARE_DESCRIPTORS)
        self._prober.probe([*hosts.items()], peers.interval)

    def trouble(self) -> str:
        """Describes which members this process cannot reach and why, or returns "" if it reaches all known ones."""
        missing, parts = self._unreached_members(self._prober), []
        for host in missing[:_MOST_NAMED_HOSTS]:
            name, addresses = self._peers.members[host]
            errors = "; ".join(f"{each}: {self._prober.errors.get(each, 'no response')}" for each in addresses)
            parts.append(f"{name} ({errors})")
        if len(missing) > _MOST_NAMED_HOSTS:
            parts.append(counted(len(missing) - _MOST_NAMED_HOSTS, "more host"))
        return f"this process cannot reach {', '.join(parts)}" if parts else ""

    def _listen(self, settings: Settings, stack: ExitStack) -> None:
        """Listens for probes at the addresses that the TCP transport will use.

        A peer that accepts no incoming connections can then still count as reachable, by probing this process.
        """
        interfaces, is_local = settings.interface or ",".join(settings.interfaces), settings.key.kind == "local"
        if settings.ports:
            shared = shared_port(settings.ports)
            listener = Listener(shared.inner(), "probe", settings.key, self._on_probe)
            stack.callback(listener.close)
            self._addresses += shared.addresses(listener.inner)
            return
        hosts = [LOOPBACK] if is_local else _core.own_hosts(interfaces)
        for bound in hosts if interfaces or is_local else [""]:
            with suppress(OSError):  # Its own probes may be enough.
                listener = Listener(bind(bound), "probe", settings.key, self._on_probe)
                stack.callback(listener.close)
                self._addresses += [f"{host}:{listener.port}" for host in ([bound] if bound else hosts)]

    def _on_probe(self, caller: Connection, _: str, body: bytes) -> None:
        host, now = body.decode(), time.monotonic()
        is_news = now - self._last_probe_times.get(host, 0.0) > MISSED * self._peers.interval
        self._last_probe_times[host] = now
        answer_probe(caller, self._host)
        if is_news:
            self._prober.wake()

    def _recent_hosts(self, times: Mapping[str, float]) -> list[str]:
        oldest = time.monotonic() - MISSED * self._peers.interval
        return [host for host, when in dict(times).items() if when > oldest]

    def _unreached_members(self, prober: Prober) -> list[str]:
        reached = {self._host, *self._recent_hosts(prober.answered), *self._recent_hosts(self._last_probe_times)}
        return [host for host in self._peers.members if host not in reached]

    def _send_report(self, prober: Prober) -> None:
        """Sends the contacted member a Report periodically, and at once if a change may affect the admission."""
        with self._report_lock:
            now, is_complete = time.monotonic(), not self._unreached_members(prober)
            if not (is_complete and self._peers.members):
                self._was_cut_off |= now > self._all_reached_time + _OUTAGE_SECONDS
            else:
                self._all_reached_time = now
            dialed, probed_by = (
                [self._host, *self._recent_hosts(prober.answered)],
                self._recent_hosts(self._last_probe_times),
            )
            body = json.dumps(Report(self._host, self._addresses, dialed, probed_by, self._was_cut_off)).encode()
            news = body if is_complete else b""
            if news == self._last_sent_report and now < self._next_report_time:
                return
            self._last_sent_report, self._next_report_time = news, now + prober.interval / 2
            try:
                self._member_connection.request("reach", body, _SEND_TIMEOUT)
            except OSError:
                with suppress(OSError):  # The thread that reads the connection then makes a new one.
                    self._member_connection.socket.shutdown(socket.SHUT_RDWR)
