"""Where processes wait that want to join a job which is under way, and what they are told.

They knock, and get an Invitation once the members have agreed to let them in. Before that they may ask where the
members serve their state, and take their time to fetch it. join_client.py is their side.
"""

from __future__ import annotations

import json
import queue
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from .. import _core
from ..bootstrap.group import describe_job
from ..control.connection import Connection
from ..control.server import Inner, Listener, reply
from ..control.shared_port import join_name, shared_port
from ..control.sockets import LOOPBACK, bind, free_port
from ..environment.settings import Settings
from .backoff import Backoff, Candidate
from .directory import Directory

ASK_FIRST = b"ask first"  # in place of an invitation
PAUSED = b"paused "  # before an invitation; a sentence follows the first time
_REASSURANCE = 0.5  # seconds between two of those
_NAMES = 1024  # of join listeners behind one shared port


@dataclass(frozen=True)
class Invitation:
    """To be rank `rank` of `size`, who meet at `address`, "host:port". numbers: what messages call them all.
    generation: of the new group. root: the rank that listens at the address."""

    rank: int
    size: int
    address: str
    numbers: list[int]
    generation: int
    root: int = 0


class JoinServer:
    """Of one member. Only the member's grow() looks at newcomers' requests, so callers wait until the next one."""

    def __init__(self, settings: Settings) -> None:
        self.key, interfaces = settings.key, settings.interface or ",".join(settings.interfaces)
        self.host = LOOPBACK if self.key.kind == "local" else _core.own_hosts(interfaces)[0]
        #: What this member's listeners bind; "" is all interfaces.
        self.bound = self.host if interfaces or self.key.kind == "local" else ""
        self._shared = shared_port(settings.ports) if settings.ports else None
        self._requests: queue.SimpleQueue[tuple[Connection, str, bytes]] = queue.SimpleQueue()
        #: Its port; behind a shared port, its number there.
        self.port, bound = self._bind(settings.join_port)
        self._listener = Listener(bound, "join", self.key, self._take, shares_key=True)
        # Only the address without the key may cross the network.
        self.directory = Directory(self.address_of(self._listener), settings.job, self.key, settings.ports)
        self.address = f"{self.key.secret}@" * (self.key.kind == "drawn") + self.address_of(self._listener)
        self.teaches = False  # who knocks without having asked is refused
        self.backoff = Backoff()
        self._asking: list[Connection] = []
        self._learning: list[Connection] = []
        self._knocked: dict[Connection, tuple[str, float]] = {}  # with their names, and when they did
        self._waiting: list[Connection] = []  # those of them who need not pause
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

    def _take(self, caller: Connection, request: str, body: bytes) -> None:
        if request == "directions":
            reply(caller, self.directory.directions().pack())
        elif request == "job":
            reply(caller, describe_job())
        else:
            self._requests.put((caller, request, body))

    def new_place(self) -> socket.socket | Inner:
        """For another Listener that newcomers call."""
        return self._shared.inner() if self._shared else bind(self.bound)

    def address_of(self, listener: Listener) -> str:
        return self._shared.address(listener.inner) if self._shared else f"{self.host}:{listener.port}"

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
                reply(caller, ASK_FIRST)
            else:
                self._hear_knock(caller, body.decode(errors="replace"))
        for callers in (self._asking, self._learning):
            callers[:] = [caller for caller in callers if caller.may_wait("ask") and caller not in self._knocked]
        self._knocked = {caller: knock for caller, knock in self._knocked.items() if caller.may_wait("knock")}
        now = time.monotonic()
        self._waiting = [caller for caller, (name, _) in self._knocked.items() if self.backoff.of(name).until <= now]
        if now > self._reassured + _REASSURANCE:  # Else they would take this member for one that is stopped.
            self._reassured = now
            for caller in self._knocked.keys() - self._waiting:
                reply(caller, PAUSED)

    def _hear_knock(self, caller: Connection, name: str) -> None:
        self._knocked[caller] = name, time.monotonic()
        failure = self.backoff.of(name)
        if (pause := failure.until - time.monotonic()) > 0:
            sentence = f"join backoff of {pause:.1f} s, because the last attempt by this program on this host"
            reply(caller, PAUSED + f"{sentence} failed: {failure.why}".encode())

    def tell(self, answer: Any) -> None:
        """Something that JSON can say to all who were asking at look()."""
        for caller in self._asking:
            reply(caller, json.dumps(answer).encode())
        self._learning += self._asking
        self._asking = []

    def meeting_place(self) -> str:
        """Where this member can listen for the ranks of the next group."""
        return self._shared.address(secrets.token_hex(4)) if self._shared else f"{self.host}:{free_port()}"

    def invite(self, invitations: Sequence[Invitation | None]) -> None:
        """One for each who was waiting at look(); with None it waits on. Who has gone is missed where they meet."""
        for caller, invitation in zip(self._waiting, invitations, strict=True):
            if invitation:
                caller.record("invitation", member=invitation.numbers[invitation.rank])
                reply(caller, json.dumps(asdict(invitation)).encode())
                del self._knocked[caller]
        self._waiting = []

    def close(self) -> None:
        self._listener.close()
        self.directory.close()
