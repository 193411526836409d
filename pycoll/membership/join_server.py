"""Where processes wait that want to join a job which is under way, and what they are told.

Over a Line they say that they want to come in. The answer, once the members have agreed to let them in, is an
Invitation. Before that they may ask what they have to know, and take their time with the answer. visitor.py is their
side.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from .. import _core
from ..control.connection import Line, listen
from ..environment.settings import Settings
from ..logger import log
from .directory import Directory

KNOCK, ASK = b"may I come in", b"what do I have to know"
ASK_FIRST = b"ask first"  # in place of an invitation
_GREETING_SECONDS = 5.0  # that a visitor may take to say what he wants
_MOMENT = 0.05  # seconds that the members wait for one who is about to


@dataclass(frozen=True)
class Invitation:
    """To be rank `rank` of `size`, who meet at `address`, "host:port". numbers: what messages call them all.
    generation: of the new group."""

    rank: int
    size: int
    address: str
    numbers: list[int]
    generation: int


class Lobby:
    """Of one member. Nobody looks into it but the member's grow(): visitors wait until the next one."""

    def __init__(self, settings: Settings) -> None:
        self._secret = settings.secret
        try:
            self._listener = listen(settings.lobby_port)
        except OSError:  # it is taken
            self._listener = listen()
        self._listener.setblocking(False)
        self.host = _core.own_hosts(settings.interface or ",".join(settings.interfaces))[0]
        self.port = self._listener.getsockname()[1]
        self.address = f"{self.host}:{self.port}"
        self.directory = Directory(self.address, settings.job, settings.secret)
        self.teaches = False  # who knocks without having asked is refused
        self._greeting: list[Line] = []
        self._asking: list[Line] = []
        self._learning: list[Line] = []
        self._waiting: list[Line] = []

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
        """Hears who has come, and forgets who has gone."""
        until = time.monotonic() + _MOMENT
        while True:
            with suppress(OSError):
                while True:
                    connection, _ = self._listener.accept()
                    connection.setblocking(False)
                    self._greeting.append(Line(connection, self._secret))
            self._greeting = [line for line in self._greeting if self._is_silent(line) and self._has_time(line)]
            if not self._greeting or time.monotonic() > until:
                break
            time.sleep(_MOMENT / 50)
        self._learning = [line for line in self._learning if self._is_silent(line)]
        self._asking = [line for line in self._asking if _is_there(line)]
        self._waiting = [line for line in self._waiting if _is_there(line)]

    def _has_time(self, line: Line) -> bool:
        return time.monotonic() < line.opened + _GREETING_SECONDS

    def _is_silent(self, line: Line) -> bool:
        """False if he has said what he wants, or gone, or is nobody whom we know."""
        try:
            with suppress(BlockingIOError):
                if not line.fill():
                    return False
            if not line.is_greeted() or (message := line.message()) is None:
                return True
        except ConnectionError:  # another member has answered first
            return False
        except (OSError, ValueError) as strange:
            log.warning("grow: somebody who called at %s was refused: %s", self.address, strange)
            return False
        if message == KNOCK and self.teaches and line not in self._learning:
            with suppress(OSError):
                line.send(ASK_FIRST, _GREETING_SECONDS)
        elif message == KNOCK:
            self._waiting.append(line)
        elif message == ASK:
            self._asking.append(line)
        return False

    def tell(self, answer: Any) -> None:
        """Something that JSON can say to all who were asking at look()."""
        for line in self._asking:
            with suppress(OSError):  # he has gone
                line.send(json.dumps(answer).encode(), _GREETING_SECONDS)
                line.socket.setblocking(False)
                self._learning.append(line)
        self._asking = []

    def invite(self, invitations: Sequence[Invitation]) -> None:
        """Lets in as many as were waiting at look()."""
        for line, invitation in zip(self._waiting, invitations, strict=True):
            with suppress(OSError):  # who has gone will be missed where they meet
                line.send(json.dumps(asdict(invitation)).encode(), _GREETING_SECONDS)
        self._waiting = []

    def close(self) -> None:
        for line in (*self._greeting, *self._asking, *self._learning, *self._waiting):
            line.socket.close()
        self._listener.close()
        self.directory.close()


def _is_there(line: Line) -> bool:
    try:
        return line.fill()
    except BlockingIOError:
        return True
    except OSError:
        return False
