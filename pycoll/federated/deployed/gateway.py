"""How a deployed server reaches its parties: it admits those that dial its port, and knows who is there."""

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from ...base.arguments import wait_limit
from ...base.files import parse_json
from ...base.logger import counted, log
from ...base.threads import start_thread
from ...errors import InvalidArgument, Timeout, TransportError
from ...runtime.control.server import Listener, reply
from ...runtime.control.sockets import allow_descriptors, bind
from ...runtime.security.guard import Guard
from ..links import Record
from ..protocol import DROPPED, REFUSED, Kind, Reply, Request
from ..schema import Schema
from ..shared_model import OUTLINE, WITH_FROZEN
from .channel import SAME_RELEASE, SERVICE, SUMMARIES, VERSION, Channel, printable
from .deployment import Server, key_of
from .reply_store import ReplyStore
from .session import Session

_BURST, _CALLS = 10, 1.0  # calls of one party at once, and a second from then on
_DESCRIPTORS = 3  # of a party: its socket, its thread's wakeup, and a reply that waits in a file
_QUIET = 2.0  # seconds of waiting for parties after which the log names them
_REMINDER = 300.0  # most seconds between two warnings about stragglers


class Gateway:
    """A Link to the parties, which listens inside a `with`. Raises InvalidArgument and TransportError.

    counted: by client, the last round in which its update has counted. expected: the clients to wait for at first.
    """

    def __init__(
        self, settings: Server, schema: Schema, guard: Guard, counted: list[int], expected: Collection[int]
    ) -> None:
        self.settings, self.schema, self.counted = settings, schema, counted
        self.store = ReplyStore(bool(settings.encrypt))
        self._guard, self._expected, self._least = guard, set(expected), least_of(settings, schema)
        self._numbers = {party: client for client, party in enumerate(settings.parties)}
        self._changed = threading.Condition()  # It guards all below.
        self._sessions: dict[int, Session] = {}
        self._allowance = dict.fromkeys(range(len(counted)), 0.0)  # when each party's calls so far are paid off
        self._absence: dict[int, str] = {}  # why each party has gone
        self._finished: set[int] = set()  # the parties that have the final parameters, and may dial for the next run
        self._greeted: set[int] = set()  # the parties that the audit log has as come in this round
        self._request: Request | None = None  # that the server waits for
        self._replies: deque[Reply] = deque()
        self._posted, self._has_missed, self._is_open = 0.0, False, False
        self._warn_at = 0.0  # when the log next names those who have not answered
        self._sent = self._received = 0  # bytes of sessions that have ended
        self.has_summaries = True

    def __enter__(self) -> Gateway:
        host, port, parties = self.settings.host, self.settings.port, len(self._numbers)
        if lacking := allow_descriptors(_DESCRIPTORS * parties + 16):
            raise InvalidArgument(
                f"Server: {parties} parties need {lacking} more file descriptors, wanted a higher ulimit -n"
            )
        with self._changed:
            try:
                self._listener = Listener(bind(host, port), SERVICE, key_of(self._guard), self._greet, is_brief=True)
            except OSError as error:
                raise TransportError(f"Server: cannot listen on {host}:{port}: {error.strerror}") from None
            self._is_open = True
        log.info("federation: listening on port %d (clients expected: %d)", port, parties)
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.close()
        with self._changed:
            self._is_open = False
            for session in self._sessions.values():
                session.channel.interrupt()
            self._changed.wait_for(lambda: not self._sessions, self.settings.silence)

    # ---- For the server's rounds

    @property
    def sent(self) -> int:
        with self._changed:
            return self._sent + sum(session.channel.sent for session in self._sessions.values())

    @property
    def received(self) -> int:
        with self._changed:
            return self._received + sum(session.channel.received for session in self._sessions.values())

    def present(self) -> list[int]:
        with self._changed:
            return sorted(self._sessions)

    def await_parties(self) -> None:
        """Until enough are free for a round. Raises Timeout."""
        with self._changed:
            self._has_missed = False
            while True:
                if not self._await(lambda: len(self._free()) >= self._least, self.settings.timeout):
                    raise Timeout(
                        f"Federation.run: the server has {counted(len(self._free()), 'client')} after "
                        f"{self.settings.timeout:g} s, wanted at least {self._least}; "
                        f"{self._named(self._unavailable())}"
                    )
                if not self._expected:
                    break
                self._await(lambda: not self._expected, self.settings.wait)
                self._expected.clear()
            self._greeted.clear()

    def await_missing(self) -> list[int]:
        """If a party has been missing since await_parties(), does that again and returns the free ones; else none."""
        with self._changed:
            if not self._has_missed:
                return []
            log.warning("federation: retrying a round that was discarded because clients are missing")
            self.await_parties()
            return sorted(self._free())

    def post(self, request: Request, record: Record) -> set[int]:
        with self._changed:
            record(self._free() & request.clients.keys())
            self._request, self._posted = request, time.monotonic()
            self._warn_at = self._posted + min(self.settings.silence, _REMINDER)
            self._replies = deque(map(_late, self._replies))
            for client in request.clients:
                session = self._sessions.get(client)
                if session and not session.request:
                    session.assign(request)
                else:
                    self._has_missed = True
                    self._replies.append(request.reply(client, why=self._excuse(client)))
        return set(request.clients)

    def next(self, until: float | None) -> Reply | None:
        until = self._posted + self.settings.timeout if until is None else until
        with self._changed:
            while not self._changed.wait_for(
                lambda: self._replies, wait_limit(min(until, self._warn_at) - time.monotonic())
            ):
                if until <= self._warn_at:
                    self._request, self._has_missed = None, True
                    return None
                self._warn_of_stragglers(until)
            return self._replies.popleft()

    def notify(self, client: int, text: str) -> None:
        with self._changed:
            if session := self._sessions.get(client):
                session.notices.append(text)

    def stop(self, round: int, parameters: np.ndarray) -> None:
        """Parties that are expected or still train get `wait` to come for the parameters."""
        final = Request(Kind.STOP, round, {}, parameters.view(np.uint8))
        with self._changed:
            self._request = final
            for client in self._free():
                self._sessions[client].assign(final)
            self._await(lambda: not (self._sessions or self._expected), self.settings.wait)
            self._await(lambda: all(s.request is not final for s in self._sessions.values()), self.settings.timeout)

    def _warn_of_stragglers(self, until: float) -> None:
        """A party that hangs in training still sends heartbeats, so nothing else would name it before the deadline."""
        assert self._request is not None
        now = time.monotonic()
        self._warn_at = now + min(now - self._posted, _REMINDER)
        log.warning(
            "federation: round %d has waited %.0f s, and waits up to %.0f s more (see Method's deadline): %s",
            self._request.round,
            now - self._posted,
            max(until - now, 0),
            self._named([client for client, session in self._sessions.items() if session.request is self._request]),
        )

    def _free(self) -> set[int]:
        return {client for client, session in self._sessions.items() if not session.request}

    def _unavailable(self) -> set[int]:
        return set(self._numbers.values()) - self._free()

    def _excuse(self, client: int) -> str:
        if (session := self._sessions.get(client)) and session.request:
            if session.request.kind == Kind.STOP:
                return "has yet to take the result"
            return "has not answered" if session.request is self._request else "is still busy with an earlier request"
        return f"is not connected since it {self._absence[client]}" if client in self._absence else "is not connected"

    def _named(self, clients: Collection[int]) -> str:
        some = [f"party {self.settings.parties[client]!r} {self._excuse(client)}" for client in sorted(clients)[:5]]
        return "; ".join(some) + f"; and {len(clients) - len(some)} more" * (len(clients) > len(some))

    def _await(self, is_over: Callable[[], bool], seconds: float) -> bool:
        if self._changed.wait_for(is_over, min(seconds, _QUIET)) or seconds <= _QUIET:
            return is_over()
        is_ending = self._request is not None and self._request.kind == Kind.STOP
        awaited = self._expected | self._sessions.keys() if is_ending else self._unavailable()
        log.warning("federation: the server waits up to %g s: %s", seconds, self._named(awaited))
        return self._changed.wait_for(is_over, wait_limit(seconds - _QUIET))

    # ---- For sessions

    def awaits(self, request: Request) -> bool:
        return request is self._request

    def deliver(self, session: Session, answer: Reply) -> None:
        with self._changed:
            self._replies.append(answer if session.request is self._request else _late(answer))
            session.request = None
            self._offer_final(session)
            self._changed.notify_all()

    def remove(self, session: Session, why: str, is_refused: bool) -> None:
        if is_refused:
            session.channel.connection.record_refusal("message", why)
        with self._changed:
            client, request = session.client, session.request
            del self._sessions[client]
            self._absence[client] = why or "has left"
            if request and request.kind == Kind.STOP and not why:
                self._finished.add(client)
            self._sent, self._received = self._sent + session.channel.sent, self._received + session.channel.received
            if request and request.kind != Kind.STOP and request is self._request:
                self._has_missed |= not is_refused
                self._replies.append(request.reply(client, REFUSED if is_refused else DROPPED, self._absence[client]))
            self._changed.notify_all()

    def _offer_final(self, session: Session) -> None:
        if self._request and self._request.kind == Kind.STOP:
            session.assign(self._request)

    # ---- Admission, on the control server's thread

    def _greet(self, connection: Any, _: str, body: bytes) -> None:
        party = connection.peer.party
        with self._changed:
            theirs, model = _facts_in(body), self.schema.model
            reason, why = self._objection(party, theirs)
            if reason:
                if reason not in ("ending", WITH_FROZEN):
                    connection.record_refusal(reason, why)
                reply(connection, json.dumps({"reason": reason, "why": why, "protocol": VERSION}).encode())
                self._listener.hang_up(connection)
                return
            client, silence = self._numbers[party], self.settings.silence
            session = Session(self, Channel(connection, silence), client)
            self.has_summaries &= theirs.get(SUMMARIES) == self.schema.summaries
            self._listener.release(connection)
            welcome = {"client": client, "clients": len(self._numbers), "silence": silence, "updated": model.updated()}
            frozen = kept.read() if (kept := model.kept) and not model.agrees_with(theirs, "frozen") else None
            try:
                start_thread(f"pycoll party {party}", partial(session.serve, welcome, frozen))
            except TransportError:
                session.close()
                raise
            self._sessions[client] = session
            self._expected.discard(client)
            self._offer_final(session)
            self._changed.notify_all()
            if client not in self._greeted:
                self._greeted.add(client)
                connection.record("arrival", client=client)
                log.info("federation: party %r connected", party)

    def _objection(self, party: str, theirs: dict[str, Any]) -> tuple[str, str]:
        """A reason of docs/wire.md and a sentence; two empty texts if the party may come."""
        if (client := self._numbers.get(party)) is None:
            return "stranger", f"party {party!r} is not among the server's {len(self._numbers)} parties"
        now = time.monotonic()
        if self._allowance[client] > now + _BURST / _CALLS:
            return "rate", f"party {party!r} calls too often, wanted {_CALLS:g} call a second"
        self._allowance[client] = max(self._allowance[client], now) + 1 / _CALLS
        if (protocol := theirs.get("protocol")) != VERSION:
            why = f"has protocol {printable(protocol)} and the server {VERSION}, {SAME_RELEASE}"
            self._absence[client] = why
            log.warning("federation: party %r is refused, since it %s", party, why)
            return "mismatch", f"party {party!r} {why}"
        if client in self._finished or not self._is_open:
            return "ending", "the server is ending a run"
        if client in self._sessions:
            return "occupied", f"party {party!r} is connected already"
        model = self.schema.model
        has_outline, can_supply = model.has_outline_of(theirs), model.can_supply(theirs)
        has_all = model.has_frozen or (has_outline and not model.base)
        if has_all and WITH_FROZEN not in theirs and not model.agrees_with(theirs, "exchanged"):
            return WITH_FROZEN, f"the server exchanges frozen weights too, and party {party!r} does not"
        for name, fact in self.schema.facts().items():
            if (other := theirs.get(name)) == fact or name == WITH_FROZEN or (can_supply and name.startswith("frozen")):
                continue
            self._absence[client] = f"has another {name} than the server"
            why = f"party {party!r} has {name} {printable(other)}, and the server {printable(fact)}"
            if has_outline and not model.agrees_with(theirs, "exchanged"):
                why += "; they freeze different weights, which needs Federation(frozen='average') on the server"
            elif model.base and name.startswith("frozen") and not (model.is_shared and OUTLINE in theirs):
                why += "; with Federation(frozen='shared') on both sides, the server sends its frozen weights"
            return "mismatch", why
        return "", ""


def _facts_in(hello: bytes) -> dict[str, Any]:
    try:
        facts = parse_json(hello.decode())
    except ValueError:
        return {}
    return facts if isinstance(facts, dict) else {}


def least_of(settings: Server, schema: Schema) -> int:
    """The parties that a round needs. Raises InvalidArgument if the server does not have so many."""
    method = schema.method
    fewest = max(method.aggregate.fewest_updates(), 2 if method.secure else 1)
    if fewest > len(settings.parties):
        rule = "secure aggregation" if method.secure else type(method.aggregate).__name__
        raise InvalidArgument(
            f"Server: parties has {counted(len(settings.parties), 'name')}, wanted at least {fewest} for {rule}"
        )
    return max(fewest, settings.least or 1)


def _late(answer: Reply) -> Reply:
    """No request takes it for its own, although a round that is tried again has the same number."""
    return replace(answer, round=-1, body=None)
