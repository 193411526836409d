"""Where processes wait that want to join a job which is under way, and what they are told.

They knock, and get an Invitation once they reach all members (reachability.py). Before that they may ask where the
members serve their state, and take their time to fetch it. join_client.py is their side.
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

ASK_FIRST = b"ask first"  # in place of an invitation
PAUSED = b"paused "  # before an invitation; a sentence follows at the start of a backoff
_REASSURANCE = 0.5  # seconds between two of those
_NAMES = 1024  # of join listeners behind one shared port


@dataclass(frozen=True)
class Invitation:
    """To be rank `rank` of `size`, who meet at `address`, a JoinServer.meeting_place(). numbers: what messages call
    them all. generation: of the new group. root: the rank that listens at the address."""

    rank: int
    size: int
    address: str
    numbers: list[int]
    generation: int
    root: int = 0


class JoinServer:
    """Of one member. Only the member's grow() looks at newcomers' requests, so callers wait until the next one.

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
        self._shared = shared_port(settings.ports) if settings.ports else None
        self._requests: queue.SimpleQueue[tuple[Connection, str, bytes]] = queue.SimpleQueue()
        #: Its port; behind a shared port, its number there.
        self.port, bound = self._bind(settings.join_port)
        self._listener = Listener(bound, "join", self.key, self._take, shares_key=True)
        # Only the address without the key may cross the network.
        address = self._address(self._listener.port, self._listener.inner)
        routes = self._routes(self._listener.port, self._listener.inner)
        self.directory = Directory(address, settings.job, self.key, settings.ports, routes)
        self.reachability = ReachabilityServer(self.directory, self.key)
        self.address = f"{self.key.secret}@" * (self.key.kind == "drawn") + address
        self.teaches = False  # who knocks without having asked is refused
        self.backoff = Backoff()
        self._asking: list[Connection] = []
        self._learning: list[Connection] = []
        self._knocked: dict[Connection, tuple[str, float]] = {}  # with their names, and when they did
        self._waiting: list[Connection] = []  # those of them who need not pause
        self._probing: list[Connection] = []  # the other newcomers
        self._reassured = 0.0

    def _bind(self, former: int) -> tuple[int, socket.socket | Inner]:
        """Where others have known this rank, unless that is taken."""
        if self._shared:
            for number in (former, *range(_NAMES)):
                with suppress(OSError):
                    return number, self._shared.inner(join_name(number))
            return 0, self._shared.inner()
        try:
            bound = bind(self.bound, former)
        except OSError:
            bound = bind(self.bound)
        return bound.getsockname()[1], bound

    def _address(self, port: int, inner: str) -> str:
        """Of a listener, on the job's network. inner: its name behind a shared port."""
        return self._shared.address(inner, self.host) if self._shared else f"{self.host}:{port}"

    def _routes(self, port: int, inner: str) -> list[str]:
        """All its numeric addresses."""
        if self._shared:
            return self._shared.addresses(inner)
        return [f"{host}:{port}" for host in ([self.bound] if self.bound else _core.own_hosts(""))]

    def _addresses(self, port: int, inner: str) -> str:
        return ",".join(dict.fromkeys([self._address(port, inner), *self._routes(port, inner)]))

    def _take(self, caller: Connection, request: str, body: bytes) -> None:
        if request == "directions":
            reply(caller, self.directory.directions().pack())
        elif request == "job":
            reply(caller, describe_job())
        elif request == "probe":
            answer_probe(caller, self.directory.host)
        elif request == "reach":
            self.reachability.hear(caller, body)
        else:
            self._requests.put((caller, request, body))

    def new_place(self) -> socket.socket | Inner:
        """For another Listener that newcomers call."""
        return self._shared.inner() if self._shared else bind(self.bound)

    def addresses_of(self, listener: Listener) -> str:
        """With commas. The first is on the job's network, and the others are fallbacks."""
        return self._addresses(listener.port, listener.inner)

    @property
    def asking(self) -> int:
        """How many, at the last look(), wait to be told something."""
        return len(self._asking)

    @property
    def learning(self) -> int:
        """How many, at the last look(), were told, and have not knocked yet."""
        return len(self._learning)

    @property
    def waiting(self) -> int:
        """How many, at the last look(), wait to be let in."""
        return len(self._waiting)

    @property
    def has_newcomers(self) -> bool:
        """Whether grow() has work, as of the last look(): somebody waits, or may need members to dial it."""
        return bool(self._waiting or self._probing)

    @property
    def needs_grow(self) -> bool:
        """As has_newcomers, but without those that fetch the state, whose probes are under way already."""
        return bool(self._waiting) or any(each not in self._asking + self._learning for each in self._probing)

    def statuses(self) -> list[Status]:
        """Of the candidates(), and then of the other newcomers."""
        return self.reachability.statuses(self._waiting + self._probing)

    def candidates(self) -> list[Candidate]:
        """Those that `waiting` counts."""
        knocks = [self._knocked[caller] for caller in self._waiting]
        return [Candidate(name, self.backoff.of(name).times, time.monotonic() - since) for name, since in knocks]

    def look(self) -> None:
        """Takes the requests that have come, and forgets who has gone. It does not wait."""
        while not self._requests.empty():
            caller, request, body = self._requests.get()
            if request == "watch":
                reply(caller, b"")
            elif request == "ask":
                self._asking.append(caller)
            elif self.teaches and caller not in self._learning:
                self.reachability.send(caller, ASK_FIRST)
            else:
                self._hear_knock(caller, body.decode(errors="replace"))
        for callers in (self._asking, self._learning):
            callers[:] = [caller for caller in callers if caller.may_wait("ask") and caller not in self._knocked]
        self._knocked = {caller: knock for caller, knock in self._knocked.items() if caller.may_wait("knock")}
        now = time.monotonic()
        self._waiting = [caller for caller in self._knocked if not self._must_pause(caller, now)]
        self._probing = self.reachability.callers(but=self._waiting)
        if now > self._reassured + _REASSURANCE:  # Else they would take this member for one that is stopped.
            self._reassured = now
            for caller in self._waiting + self._probing:
                self.reachability.send(caller, PAUSED)

    def _must_pause(self, caller: Connection, now: float) -> bool:
        """An outage explains a first failure, and the probes tell when it is over."""
        failure = self.backoff.of(self._knocked[caller][0])
        return now < failure.until and not (failure.times == 1 and self.reachability.was_cut_off(caller))

    def _hear_knock(self, caller: Connection, name: str) -> None:
        self._knocked[caller] = name, time.monotonic()
        failure = self.backoff.of(name)
        if (pause := failure.until - time.monotonic()) > 0:
            sentence = f"join backoff of {pause:.1f} s, because the last attempt by this program on this host"
            self.reachability.send(caller, PAUSED + f"{sentence} failed: {failure.why}".encode())

    def tell(self, answer: Any) -> None:
        """Something that JSON can say to all who were asking at look()."""
        for caller in self._asking:
            self.reachability.send(caller, json.dumps(answer).encode())
        self._learning += self._asking
        self._asking = []

    def meeting_place(self) -> str:
        """Where this member can listen for the ranks of the next group, as addresses_of() has it."""
        return self._addresses(0, secrets.token_hex(4)) if self._shared else self._addresses(free_port(), "")

    def invite(self, invitations: Sequence[Invitation | None]) -> None:
        """One for each who was waiting at look(); with None it waits on. Who has gone is missed where they meet."""
        for caller, invitation in zip(self._waiting, invitations, strict=True):
            if invitation:
                caller.record("invitation", member=invitation.numbers[invitation.rank])
                self.reachability.send(caller, json.dumps(asdict(invitation)).encode())
                del self._knocked[caller]
        self._waiting = []

    def close(self) -> None:
        self._listener.close()
        self.reachability.close()
        self.directory.close()
