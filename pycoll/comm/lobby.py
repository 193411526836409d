"""Where processes wait that want to join a job which is under way, and what they are told.

Over a Line they say that they want to come in. The answer, once the members have agreed to let them in, is an
Invitation. Before that they may ask what they have to know, and take their time with the answer.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from typing import Any

from .. import _core
from ..errors import InvalidArgument, Timeout
from ..logger import log
from ..messages.line import Line, listen
from .attendance import State, note
from .dial import first_to_answer
from .settings import Settings
from .signpost import Signpost

_KNOCK = b"may I come in"
_ASK = b"what do I have to know"
_GREETING_SECONDS = 5.0  # that a visitor may take to say what he wants
_MOMENT = 0.05  # seconds that the members wait for one who is about to
_PAUSE = 0.1  # seconds between two attempts
_DIRECTIONS = 32  # addresses that a signpost gives, at most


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
        self._secret, self._job = settings.secret, settings.job
        self._listener = listen()
        self._listener.setblocking(False)
        self.host = _core.own_hosts(settings.interface or ",".join(settings.interfaces))[0]
        self.address = f"{self.host}:{self._listener.getsockname()[1]}"
        self.of_members: dict[int, str] = {}  # the addresses of all lobbies, by member number, when last compared
        self._signpost: Signpost | None = None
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

    def knows(self, members: Sequence[int]) -> bool:
        """Whether it has the addresses of all these."""
        return all(member in self.of_members for member in members)

    def advertise(self, members: Sequence[int]) -> None:
        """While the job has fewer members than it began with, its rendezvous address leads to their lobbies."""
        self.of_members = {member: self.of_members[member] for member in members if member in self.of_members}
        if self._job and len(members) < self._job.size:
            self._signpost = self._signpost or Signpost(self._job, self._secret, self._directions)
        else:
            self._close_signpost()

    def _directions(self) -> list[str]:
        return list(dict.fromkeys([self.address, *self.of_members.values()]))[:_DIRECTIONS]

    def _close_signpost(self) -> None:
        if self._signpost:
            self._signpost.close()
            self._signpost = None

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
        if message == _KNOCK:
            self._waiting.append(line)
        elif message == _ASK:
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
        self._close_signpost()


def _is_there(line: Line) -> bool:
    try:
        return line.fill()
    except BlockingIOError:
        return True
    except OSError:
        return False


class _Patience:
    """How long somebody waits for others; what he does himself meanwhile does not count."""

    def __init__(self, seconds: float) -> None:
        self._until = time.monotonic() + seconds

    @property
    def left(self) -> float:
        return self._until - time.monotonic()

    @contextmanager
    def paused(self) -> Iterator[None]:
        since = time.monotonic()
        try:
            yield
        finally:
            self._until += time.monotonic() - since

    def wait(self, line: Line, ready: Callable[[], bytes | None]) -> bytes:
        """Until there is something."""
        while (found := ready()) is None:
            line.socket.settimeout(max(self.left, 0.001))
            if not line.fill():
                raise ConnectionResetError("the member has ended, or does not know us")
        return found


def knock(addresses: Sequence[str], settings: Settings, learn: Callable[[Any], object] | None = None) -> Invitation:
    """Waits at the first of these lobbies that answers, until it is let in. Raises Timeout.

    learn: is given what members tell those who ask, before they are let in; where it raises an OSError, all begins
    anew.
    """
    patience, why = _Patience(settings.timeout), "nobody answers"
    note(State.JOINING)
    log.info("init: waits to be let in at %s", " or ".join(addresses))
    while patience.left > 0:
        try:
            line = first_to_answer(addresses, settings.secret, patience.left)
            with line.socket:
                return _ask(line, patience, learn)
        except InvalidArgument:  # what it was told does not fit
            raise
        except (OSError, ValueError) as error:
            why = str(error)
        time.sleep(_PAUSE)
    raise Timeout(f"init: was not let in at {' or '.join(addresses)} within {settings.timeout:g} s: {why}")


def _ask(line: Line, patience: _Patience, learn: Callable[[Any], object] | None) -> Invitation:
    if learn:
        line.send(_ASK, _GREETING_SECONDS)
        answer = patience.wait(line, line.message)
        with patience.paused():
            learn(json.loads(answer))
    line.send(_KNOCK, _GREETING_SECONDS)
    return Invitation(**json.loads(patience.wait(line, line.message)))
