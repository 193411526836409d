"""The server at which processes wait to join a running job.

A process sends the request "knock", and gets an Invitation once it can reach all members (reachability.py). Before
knocking, it may send "ask" to learn where the members serve their training state, and fetch that state without a time
limit. join_client.py is the client.
"""

import json
import queue
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from ... import _core
from ..bootstrap.group import describe_job
from ..bootstrap.tcp_link import own_host
from ..control.connection import Connection
from ..control.server import Inner, Listener, reply
from ..control.shared_port import join_name, shared_port
from ..control.sockets import LOOPBACK, bind, free_port
from ..environment.settings import Settings
from ..security.key import draw
from .backoff import Backoff, Candidate
from .directory import Directory
from .prober import answer_probe
from .reachability import Status
from .reachability_server import ReachabilityServer

ASK_FIRST = b"ask first"  # It replaces the invitation of a newcomer that must fetch the state first.
PAUSED = b"paused "  # A keepalive before the invitation. At the start of a backoff, the reason follows it.
_KEEPALIVE_INTERVAL = 0.5  # seconds between two keepalives
_MOST_LISTENERS = 1024  # the most join listeners behind one shared port


@dataclass(frozen=True)
class Invitation:
    """A newcomer's invitation to be rank `rank` of `size` in the next group.

    address: where the ranks rendezvous, from JoinServer.meeting_place().
    numbers: all ranks' member numbers.
    generation: the generation number of the new group.
    root: the rank that listens at `address`.
    """

    rank: int
    size: int
    address: str
    numbers: list[int]
    generation: int
    root: int = 0


class JoinServer:
    """One member's server for processes that want to join. Their requests are queued until the next grow().

    link: the member's _core.TcpLink, if it has one.
    """

    def __init__(self, settings: Settings, link: Any | None = None) -> None:
        self.key, interfaces = settings.key, settings.interface or ",".join(settings.interfaces)
        if self.key.kind == "unknown":  # This process has yet to join its own job.
            self.key = self.key.with_secret_of(draw())
        self.host = LOOPBACK if self.key.kind == "local" else _core.own_hosts(interfaces)[0]
        if self.key.kind != "local" and not interfaces:
            self.host = own_host(link, settings) or self.host
        #: What this member's listeners bind; "" is all interfaces.
        self.bound = self.host if interfaces or self.key.kind == "local" else ""
        self._shared_port = shared_port(settings.ports) if settings.ports else None
        self._requests: queue.SimpleQueue[tuple[Connection, str, bytes]] = queue.SimpleQueue()
        #: Its port; behind a shared port, its number there.
        self.port, bound = self._bind(settings.join_port)
        self._listener = Listener(bound, "join", self.key, self._on_request, shares_key=True)
        # Only the address without the key may cross the network.
        address = self._address(self._listener.port, self._listener.inner)
        routes = self._numeric_addresses(self._listener.port, self._listener.inner)
        self.directory = Directory(address, settings.job, self.key, settings.ports, routes)
        self.reachability = ReachabilityServer(self.directory, self.key)
        self.address = f"{self.key.secret}@" * (self.key.kind == "drawn") + address
        self.serves_state = False  # If set, a newcomer must fetch the state before it asks to join.
        self.backoff = Backoff()
        self._newcomers_asking_for_state: list[Connection] = []
        self._newcomers_fetching_state: list[Connection] = []
        # requests to join, with the newcomer's name and the time
        self._join_requests: dict[Connection, tuple[str, float]] = {}
        self._waiting_newcomers: list[Connection] = []  # those of them that are not in a backoff
        self._probing_newcomers: list[Connection] = []  # the other newcomers
        self._last_keepalive = 0.0

    def _bind(self, former: int) -> tuple[int, socket.socket | Inner]:
        """Binds the port `former`, which this rank had before it rejoined, or a new port if that one is taken.

        Returns the port and the bound endpoint.
        """
        if self._shared_port:
            for number in (former, *range(_MOST_LISTENERS)):
                with suppress(OSError):
                    return number, self._shared_port.inner(join_name(number))
            return 0, self._shared_port.inner()
        try:
            bound = bind(self.bound, former)
        except OSError:
            bound = bind(self.bound)
        return bound.getsockname()[1], bound

    def _address(self, port: int, inner: str) -> str:
        """Returns a listener's address on the job's network.

        inner: the listener's name, which selects it if several listeners share one port.
        """
        return self._shared_port.address(inner, self.host) if self._shared_port else f"{self.host}:{port}"

    def _numeric_addresses(self, port: int, inner: str) -> list[str]:
        """Returns all numeric addresses of a listener."""
        if self._shared_port:
            return self._shared_port.addresses(inner)
        return [f"{host}:{port}" for host in ([self.bound] if self.bound else _core.own_hosts(""))]

    def _comma_separated_addresses(self, port: int, inner: str) -> str:
        return ",".join(dict.fromkeys([self._address(port, inner), *self._numeric_addresses(port, inner)]))

    def _on_request(self, caller: Connection, request: str, body: bytes) -> None:
        if request == "directions":
            reply(caller, self.directory.directions().pack())
        elif request == "job":
            reply(caller, describe_job())
        elif request == "probe":
            answer_probe(caller, self.directory.host)
        elif request == "reach":
            self.reachability.handle_report(caller, body)
        else:
            self._requests.put((caller, request, body))

    def new_place(self) -> socket.socket | Inner:
        """Binds an endpoint for another Listener that newcomers connect to."""
        return self._shared_port.inner() if self._shared_port else bind(self.bound)

    def addresses_of(self, listener: Listener) -> str:
        """Returns a listener's comma-separated addresses: first that on the job's network, and then the fallbacks."""
        return self._comma_separated_addresses(listener.port, listener.inner)

    @property
    def asking(self) -> int:
        """The number of newcomers waiting to be told where to fetch the training state, as of the last poll()."""
        return len(self._newcomers_asking_for_state)

    @property
    def learning(self) -> int:
        """The number of newcomers that are fetching the training state and have not asked to join yet.

        It is updated by poll() and reply().
        """
        return len(self._newcomers_fetching_state)

    @property
    def waiting(self) -> int:
        """The number of newcomers that wait to be admitted, as of the last poll()."""
        return len(self._waiting_newcomers)

    @property
    def has_newcomers(self) -> bool:
        """Whether, at the last poll(), any newcomer was waiting to join or still probing its connectivity."""
        return bool(self._waiting_newcomers or self._probing_newcomers)

    @property
    def needs_grow(self) -> bool:
        """Whether a newcomer needs the members to call grow(), for its admission or its reachability probes.

        Unlike has_newcomers, it ignores newcomers that are fetching the training state, whose probes already run.
        """
        return bool(self._waiting_newcomers) or any(
            each not in self._newcomers_asking_for_state + self._newcomers_fetching_state
            for each in self._probing_newcomers
        )

    def statuses(self) -> list[Status]:
        """Returns the reachability of this member's newcomers: first those in candidates(), then the rest."""
        return self.reachability.statuses(self._waiting_newcomers + self._probing_newcomers)

    def candidates(self) -> list[Candidate]:
        """Returns the newcomers that wait to be admitted, as of the last poll()."""
        knocks = [self._join_requests[caller] for caller in self._waiting_newcomers]
        return [Candidate(name, self.backoff.of(name).times, time.monotonic() - since) for name, since in knocks]

    def poll(self) -> None:
        """Handles the queued requests and forgets newcomers that have disconnected, without blocking."""
        while not self._requests.empty():
            caller, request, body = self._requests.get()
            if request == "watch":
                reply(caller, b"")
            elif request == "ask":
                self._newcomers_asking_for_state.append(caller)
            elif self.serves_state and caller not in self._newcomers_fetching_state:
                self.reachability.send(caller, ASK_FIRST)
            else:
                self._handle_join_request(caller, body.decode(errors="replace"))
        for callers in (self._newcomers_asking_for_state, self._newcomers_fetching_state):
            callers[:] = [caller for caller in callers if caller.may_wait("ask") and caller not in self._join_requests]
        self._join_requests = {
            caller: knock for caller, knock in self._join_requests.items() if caller.may_wait("knock")
        }
        now = time.monotonic()
        self._waiting_newcomers = [caller for caller in self._join_requests if not self._is_in_backoff(caller, now)]
        self._probing_newcomers = self.reachability.callers(but=self._waiting_newcomers)
        if now > self._last_keepalive + _KEEPALIVE_INTERVAL:
            # Without keepalives, newcomers would take this member for one that is stopped.
            self._last_keepalive = now
            for caller in self._waiting_newcomers + self._probing_newcomers:
                self.reachability.send(caller, PAUSED)

    def _is_in_backoff(self, caller: Connection, now: float) -> bool:
        """Whether a newcomer is still in its backoff.

        The backoff is skipped after a first failure that a network outage explains, since the probes show when the
        outage is over.
        """
        failure = self.backoff.of(self._join_requests[caller][0])
        return now < failure.until and not (failure.times == 1 and self.reachability.was_cut_off(caller))

    def _handle_join_request(self, caller: Connection, name: str) -> None:
        self._join_requests[caller] = name, time.monotonic()
        failure = self.backoff.of(name)
        if (pause := failure.until - time.monotonic()) > 0:
            sentence = f"join backoff of {pause:.1f} s, because the last attempt by this program on this host"
            self.reachability.send(caller, PAUSED + f"{sentence} failed: {failure.why}".encode())

    def reply(self, answer: Any) -> None:
        """Sends `answer` as JSON to all newcomers that were asking for the training state at the last poll()."""
        for caller in self._newcomers_asking_for_state:
            self.reachability.send(caller, json.dumps(answer).encode())
        self._newcomers_fetching_state += self._newcomers_asking_for_state
        self._newcomers_asking_for_state = []

    def meeting_place(self) -> str:
        """Returns the comma-separated addresses at which this member can host the next group's rendezvous."""
        return (
            self._comma_separated_addresses(0, secrets.token_hex(4))
            if self._shared_port
            else self._comma_separated_addresses(free_port(), "")
        )

    def invite(self, invitations: Sequence[Invitation | None]) -> None:
        """Sends an invitation to each newcomer that was waiting at the last poll().

        A newcomer whose item in `invitations` is None keeps waiting. If a newcomer has left, the rendezvous notices it.
        """
        for caller, invitation in zip(self._waiting_newcomers, invitations, strict=True):
            if invitation:
                caller.record("invitation", member=invitation.numbers[invitation.rank])
                self.reachability.send(caller, json.dumps(asdict(invitation)).encode())
                del self._join_requests[caller]
        self._waiting_newcomers = []

    def close(self) -> None:
        self._listener.close()
        self.reachability.close()
        self.directory.close()
