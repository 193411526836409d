"""A deployed server's link to its parties: it admits those that connect to its port, and tracks which are present."""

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

_CONNECT_BURST, _CONNECT_RATE = 10, 1.0  # a party's limit of connections: in a burst, and then per second
_DESCRIPTORS_PER_PARTY = 3  # its socket, its thread's wakeup, and a reply that waits in a file
_WARN_AFTER = 2.0  # seconds of waiting for parties after which the log names them
_MAX_WARNING_INTERVAL = 300.0  # most seconds between two warnings about stragglers


class Gateway:
    """The server's Link to its parties. It listens on the server's port while it is entered as a context manager.

    Raises InvalidArgument if the method needs more parties or the file descriptors do not suffice, and TransportError
    if it cannot listen.
    counted: for each client, the last round in which its update was aggregated, or -1.
    expected: the clients to wait for before the first round.
    """

    def __init__(
        self, settings: Server, schema: Schema, guard: Guard, counted: list[int], expected: Collection[int]
    ) -> None:
        self.settings, self.schema, self.counted = settings, schema, counted
        self.store = ReplyStore(bool(settings.encrypt))
        self._guard, self._expected_clients, self._min_parties = guard, set(expected), least_of(settings, schema)
        self._client_by_party = {party: client for client, party in enumerate(settings.parties)}
        self._state_changed = threading.Condition()  # Its lock guards all attributes below.
        self._sessions: dict[int, Session] = {}
        self._rate_limit_until = dict.fromkeys(range(len(counted)), 0.0)  # when each party's leaky bucket is empty
        self._absence_reasons: dict[int, str] = {}  # why each party has gone
        # parties that have the final parameters, and may connect for the next run
        self._finished_clients: set[int] = set()
        self._audited_clients: set[int] = set()  # the parties whose arrival in this round is in the audit log
        self._request: Request | None = None  # the request whose replies the server waits for
        self._replies: deque[Reply] = deque()
        self._posted_at, self._was_party_missing, self._is_open = 0.0, False, False
        self._warn_at = 0.0  # when the log next names those who have not answered
        self._closed_sent_bytes = self._closed_received_bytes = 0  # bytes of sessions that have ended
        self.has_summaries = True

    def __enter__(self) -> Gateway:
        host, port, parties = self.settings.host, self.settings.port, len(self._client_by_party)
        if lacking := allow_descriptors(_DESCRIPTORS_PER_PARTY * parties + 16):
            raise InvalidArgument(
                f"Server: {parties} parties need {lacking} more file descriptors, wanted a higher ulimit -n"
            )
        with self._state_changed:
            try:
                self._listener = Listener(bind(host, port), SERVICE, key_of(self._guard), self._on_hello, is_brief=True)
            except OSError as error:
                raise TransportError(f"Server: cannot listen on {host}:{port}: {error.strerror}") from None
            self._is_open = True
        log.info("federation: listening on port %d (clients expected: %d)", port, parties)
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.close()
        with self._state_changed:
            self._is_open = False
            for session in self._sessions.values():
                session.channel.interrupt()
            self._state_changed.wait_for(lambda: not self._sessions, self.settings.silence)

    # ---- For the server's rounds

    @property
    def sent(self) -> int:
        with self._state_changed:
            return self._closed_sent_bytes + sum(session.channel.sent for session in self._sessions.values())

    @property
    def received(self) -> int:
        with self._state_changed:
            return self._closed_received_bytes + sum(session.channel.received for session in self._sessions.values())

    def present(self) -> list[int]:
        with self._state_changed:
            return sorted(self._sessions)

    def await_parties(self) -> None:
        """Waits until enough parties are connected and idle for a round. Raises Timeout after Server.timeout."""
        with self._state_changed:
            self._was_party_missing = False
            while True:
                if not self._await(lambda: len(self._idle_clients()) >= self._min_parties, self.settings.timeout):
                    raise Timeout(
                        f"Federation.run: the server has {counted(len(self._idle_clients()), 'client')} after "
                        f"{self.settings.timeout:g} s, wanted at least {self._min_parties}; "
                        f"{self._describe_unavailable(self._unavailable_clients())}"
                    )
                if not self._expected_clients:
                    break
                self._await(lambda: not self._expected_clients, self.settings.wait)
                self._expected_clients.clear()
            self._audited_clients.clear()

    def await_missing(self) -> list[int]:
        """Waits for enough parties to retry a round, and returns the idle clients.

        Returns [] at once if no party has been missing since the last await_parties().
        """
        with self._state_changed:
            if not self._was_party_missing:
                return []
            log.warning("federation: retrying a round that was discarded because clients are missing")
            self.await_parties()
            return sorted(self._idle_clients())

    def post(self, request: Request, record: Record) -> set[int]:
        with self._state_changed:
            record(self._idle_clients() & request.clients.keys())
            self._request, self._posted_at = request, time.monotonic()
            self._warn_at = self._posted_at + min(self.settings.silence, _MAX_WARNING_INTERVAL)
            self._replies = deque(map(_marked_late, self._replies))
            for client in request.clients:
                session = self._sessions.get(client)
                if session and not session.request:
                    session.assign(request)
                else:
                    self._was_party_missing = True
                    self._replies.append(request.reply(client, why=self._why_unavailable(client)))
        return set(request.clients)

    def next(self, until: float | None) -> Reply | None:
        until = self._posted_at + self.settings.timeout if until is None else until
        with self._state_changed:
            while not self._state_changed.wait_for(
                lambda: self._replies, wait_limit(min(until, self._warn_at) - time.monotonic())
            ):
                if until <= self._warn_at:
                    self._request, self._was_party_missing = None, True
                    return None
                self._warn_of_stragglers(until)
            return self._replies.popleft()

    def notify(self, client: int, text: str) -> None:
        with self._state_changed:
            if session := self._sessions.get(client):
                session.notices.append(text)

    def stop(self, round: int, parameters: np.ndarray) -> None:
        """Sends the final parameters to the parties, which ends their run.

        Parties that have yet to connect, or are still training, have Server.wait seconds to fetch them.
        """
        final = Request(Kind.STOP, round, {}, parameters.view(np.uint8))
        with self._state_changed:
            self._request = final
            for client in self._idle_clients():
                self._sessions[client].assign(final)
            self._await(lambda: not (self._sessions or self._expected_clients), self.settings.wait)
            self._await(lambda: all(s.request is not final for s in self._sessions.values()), self.settings.timeout)

    def _warn_of_stragglers(self, until: float) -> None:
        """Logs the parties that have not answered yet.

        A party that hangs in training still sends heartbeats, so nothing else would name it before the deadline.
        """
        assert self._request is not None
        now = time.monotonic()
        self._warn_at = now + min(now - self._posted_at, _MAX_WARNING_INTERVAL)
        log.warning(
            "federation: round %d has waited %.0f s, and waits up to %.0f s more (see Method's deadline): %s",
            self._request.round,
            now - self._posted_at,
            max(until - now, 0),
            self._describe_unavailable(
                [client for client, session in self._sessions.items() if session.request is self._request]
            ),
        )

    def _idle_clients(self) -> set[int]:
        return {client for client, session in self._sessions.items() if not session.request}

    def _unavailable_clients(self) -> set[int]:
        return set(self._client_by_party.values()) - self._idle_clients()

    def _why_unavailable(self, client: int) -> str:
        if (session := self._sessions.get(client)) and session.request:
            if session.request.kind == Kind.STOP:
                return "has yet to take the result"
            return "has not answered" if session.request is self._request else "is still busy with an earlier request"
        return (
            f"is not connected since it {self._absence_reasons[client]}"
            if client in self._absence_reasons
            else "is not connected"
        )

    def _describe_unavailable(self, clients: Collection[int]) -> str:
        some = [
            f"party {self.settings.parties[client]!r} {self._why_unavailable(client)}" for client in sorted(clients)[:5]
        ]
        return "; ".join(some) + f"; and {len(clients) - len(some)} more" * (len(clients) > len(some))

    def _await(self, is_over: Callable[[], bool], seconds: float) -> bool:
        if self._state_changed.wait_for(is_over, min(seconds, _WARN_AFTER)) or seconds <= _WARN_AFTER:
            return is_over()
        is_ending = self._request is not None and self._request.kind == Kind.STOP
        awaited = self._expected_clients | self._sessions.keys() if is_ending else self._unavailable_clients()
        log.warning("federation: the server waits up to %g s: %s", seconds, self._describe_unavailable(awaited))
        return self._state_changed.wait_for(is_over, wait_limit(seconds - _WARN_AFTER))

    # ---- For sessions

    def awaits(self, request: Request) -> bool:
        return request is self._request

    def deliver(self, session: Session, answer: Reply) -> None:
        with self._state_changed:
            self._replies.append(answer if session.request is self._request else _marked_late(answer))
            session.request = None
            self._offer_final_parameters(session)
            self._state_changed.notify_all()

    def remove(self, session: Session, why: str, is_refused: bool) -> None:
        if is_refused:
            session.channel.connection.record_refusal("message", why)
        with self._state_changed:
            client, request = session.client, session.request
            del self._sessions[client]
            self._absence_reasons[client] = why or "has left"
            if request and request.kind == Kind.STOP and not why:
                self._finished_clients.add(client)
            self._closed_sent_bytes, self._closed_received_bytes = (
                self._closed_sent_bytes + session.channel.sent,
                self._closed_received_bytes + session.channel.received,
            )
            if request and request.kind != Kind.STOP and request is self._request:
                self._was_party_missing |= not is_refused
                self._replies.append(
                    request.reply(client, REFUSED if is_refused else DROPPED, self._absence_reasons[client])
                )
            self._state_changed.notify_all()

    def _offer_final_parameters(self, session: Session) -> None:
        if self._request and self._request.kind == Kind.STOP:
            session.assign(self._request)

    # ---- Admission, on the control server's thread

    def _on_hello(self, connection: Any, _: str, body: bytes) -> None:
        party = connection.peer.party
        with self._state_changed:
            party_facts, model = _facts_in(body), self.schema.model
            reason, why = self._refusal(party, party_facts)
            if reason:
                if reason not in ("ending", WITH_FROZEN):
                    connection.record_refusal(reason, why)
                reply(connection, json.dumps({"reason": reason, "why": why, "protocol": VERSION}).encode())
                self._listener.hang_up(connection)
                return
            client, silence = self._client_by_party[party], self.settings.silence
            session = Session(self, Channel(connection, silence), client)
            self.has_summaries &= party_facts.get(SUMMARIES) == self.schema.summaries
            self._listener.release(connection)
            welcome = {
                "client": client,
                "clients": len(self._client_by_party),
                "silence": silence,
                "updated": model.updated(),
            }
            frozen = kept.read() if (kept := model.kept) and not model.agrees_with(party_facts, "frozen") else None
            try:
                start_thread(f"pycoll party {party}", partial(session.serve, welcome, frozen))
            except TransportError:
                session.close()
                raise
            self._sessions[client] = session
            self._expected_clients.discard(client)
            self._offer_final_parameters(session)
            self._state_changed.notify_all()
            if client not in self._audited_clients:
                self._audited_clients.add(client)
                connection.record("arrival", client=client)
                log.info("federation: party %r connected", party)

    def _refusal(self, party: str, party_facts: dict[str, Any]) -> tuple[str, str]:
        """Returns the reason code and the message with which a party is refused, or two empty strings to admit it."""
        if (client := self._client_by_party.get(party)) is None:
            return "stranger", f"party {party!r} is not among the server's {len(self._client_by_party)} parties"
        now = time.monotonic()
        if self._rate_limit_until[client] > now + _CONNECT_BURST / _CONNECT_RATE:
            return "rate", f"party {party!r} calls too often, wanted {_CONNECT_RATE:g} call a second"
        self._rate_limit_until[client] = max(self._rate_limit_until[client], now) + 1 / _CONNECT_RATE
        if (protocol := party_facts.get("protocol")) != VERSION:
            why = f"has protocol {printable(protocol)} and the server {VERSION}, {SAME_RELEASE}"
            self._absence_reasons[client] = why
            log.warning("federation: party %r is refused, since it %s", party, why)
            return "mismatch", f"party {party!r} {why}"
        if client in self._finished_clients or not self._is_open:
            return "ending", "the server is ending a run"
        if client in self._sessions:
            return "occupied", f"party {party!r} is connected already"
        model = self.schema.model
        has_outline, can_supply = model.has_outline_of(party_facts), model.can_supply(party_facts)
        has_all = model.has_frozen or (has_outline and not model.base)
        if has_all and WITH_FROZEN not in party_facts and not model.agrees_with(party_facts, "exchanged"):
            return WITH_FROZEN, f"the server exchanges frozen weights too, and party {party!r} does not"
        for name, fact in self.schema.facts().items():
            if (
                (other := party_facts.get(name)) == fact
                or name == WITH_FROZEN
                or (can_supply and name.startswith("frozen"))
            ):
                continue
            self._absence_reasons[client] = f"has another {name} than the server"
            why = f"party {party!r} has {name} {printable(other)}, and the server {printable(fact)}"
            if has_outline and not model.agrees_with(party_facts, "exchanged"):
                why += "; they freeze different weights, which needs Federation(frozen='average') on the server"
            elif model.base and name.startswith("frozen") and not (model.is_shared and OUTLINE in party_facts):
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
    """Returns the number of parties that a round needs. Raises InvalidArgument if the server has fewer."""
    method = schema.method
    fewest = max(method.aggregate.fewest_updates(), 2 if method.secure else 1)
    if fewest > len(settings.parties):
        rule = "secure aggregation" if method.secure else type(method.aggregate).__name__
        raise InvalidArgument(
            f"Server: parties has {counted(len(settings.parties), 'name')}, wanted at least {fewest} for {rule}"
        )
    return max(fewest, settings.least or 1)


def _marked_late(answer: Reply) -> Reply:
    """Returns a copy of a late reply that matches no request, not even a retried round with the same number."""
    return replace(answer, round=-1, body=None)
