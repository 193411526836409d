"""Where processes wait that want to join a job which is under way, and what they are told.

They knock, and get an Invitation once the members have agreed to let them in. Before that they may ask where the
members serve their state, and take their time to fetch it. join_client.py is their side.
"""

from __future__ import annotations

import json
import queue
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from .. import _core
from ..control.connection import Connection
from ..control.server import Listener, reply
from ..control.sockets import LOOPBACK, bind, free_port
from ..environment.settings import Settings
from .directory import Directory

ASK_FIRST = b"ask first"  # in place of an invitation


@dataclass(frozen=True)
class Invitation:
    """To be rank `rank` of `size`, who meet at `address`, "host:port". numbers: what messages call them all.
    generation: of the new group."""

    rank: int
    size: int
    address: str
    numbers: list[int]
    generation: int


class JoinServer:
    """Of one member. Only the member's grow() looks at the requests, so callers wait until the next one."""

    def __init__(self, settings: Settings) -> None:
        self.key, interfaces = settings.key, settings.interface or ",".join(settings.interfaces)
        self.host = LOOPBACK if self.key.kind == "local" else _core.own_hosts(interfaces)[0]
        #: What this member's listeners bind; "" is all interfaces.
        self.bound = self.host if interfaces or self.key.kind == "local" else ""
        try:
            bound = bind(self.bound, settings.join_port)
        except OSError:  # it is taken
            bound = bind(self.bound)
        self._requests: queue.SimpleQueue[tuple[Connection, str]] = queue.SimpleQueue()
        put = self._requests.put
        self._listener = Listener(bound, "join", self.key, lambda caller, name, _: put((caller, name)), shares_key=True)
        self.port = self._listener.port
        # Only the address without the key may cross the network.
        self.directory = Directory(f"{self.host}:{self.port}", settings.job, self.key)
        self.address = f"{self.key.secret}@" * (self.key.kind == "drawn") + f"{self.host}:{self.port}"
        self.teaches = False  # who knocks without having asked is refused
        self._asking: list[Connection] = []
        self._learning: list[Connection] = []
        self._waiting: list[Connection] = []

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

    def look(self) -> None:
        """Takes the requests that have come, and forgets who has gone. It does not wait."""
        while not self._requests.empty():
            caller, request = self._requests.get()
            if request == "watch":
                reply(caller, b"")
            elif request == "ask":
                self._asking.append(caller)
            elif caller in self._learning:
                self._learning.remove(caller)
                self._waiting.append(caller)
            elif self.teaches:
                reply(caller, ASK_FIRST)
            else:
                self._waiting.append(caller)
        for callers in (self._asking, self._learning, self._waiting):
            callers[:] = [caller for caller in callers if not caller.closed]

    def tell(self, answer: Any) -> None:
        """Something that JSON can say to all who were asking at look()."""
        for caller in self._asking:
            reply(caller, json.dumps(answer).encode())
        self._learning += self._asking
        self._asking = []

    def meeting_place(self) -> str:
        """Where this member can listen as rank 0 of the next group."""
        return f"{self.host}:{free_port()}"

    def invite(self, invitations: Sequence[Invitation]) -> None:
        """Lets in as many as were waiting at look(). Who has gone since will be missed where they meet."""
        for caller, invitation in zip(self._waiting, invitations, strict=True):
            reply(caller, json.dumps(asdict(invitation)).encode())
        self._waiting = []

    def close(self) -> None:
        self._listener.close()
        self.directory.close()
