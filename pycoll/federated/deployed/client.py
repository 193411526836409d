"""A party of a deployed federation, which connects to the server and answers the requests that its Method allows."""

import json
import math
import random
import re
import threading
import time
from contextlib import suppress
from functools import partial

import numpy as np

from ...base.files import parse_json
from ...base.logger import log
from ...base.threads import start_thread
from ...errors import InvalidArgument, MismatchError, Timeout, TransportError
from ...runtime.control.connection import Denied
from ...runtime.control.proxy import Dialer
from ...runtime.control.requests import most_bytes
from ...runtime.control.secure_connection import SecureConnection
from ...runtime.environment.settings import warn_of_unknown
from ..host import Host
from ..protocol import DECLINED, DROPPED, Form, Kind, Reply, Request, Topic
from ..schema import Schema
from ..shared_model import WITH_FROZEN
from ..steering import MOST_BYTES
from .budget import Budget
from .channel import (
    CONFIG,
    FROZEN_WEIGHTS,
    MAX_NOTICE_BYTES,
    NOTICE,
    SAME_RELEASE,
    SERVICE,
    SUMMARIES,
    VERSION,
    Channel,
    Header,
    printable,
)
from .deployment import Party, guard_of, key_of
from .party_state import PartyState

_CONNECT_TIMEOUT = 10.0  # seconds for one attempt, until the server has answered the hello
_RETRY_DELAYS = 0.02, 1.0  # seconds between two attempts to connect: at first, and at most
_WARN_AFTER = 2.0  # seconds of failed attempts after which the cause is logged
_MAX_CLIENTS = 1 << 20
_SERVER_NAME = "server"  # the name in its certificate, unless the policy has another


class Client:
    """A party's side of a deployed federation, which answers the server's requests.

    Raises InvalidArgument if the party has no data, or if its identity, state file or privacy limits are unusable.
    entries: the number of clients whose data this process has.
    """

    def __init__(self, settings: Party, schema: Schema, host: Host, entries: int) -> None:
        if not entries:
            raise InvalidArgument("Party: the clients are empty, wanted this party's data as their one entry")
        self._settings, self._schema, self._host, self._data_entry_count = settings, schema, host, entries
        self._guard = guard_of(settings)
        warn_of_unknown("Party")
        self._dialer = Dialer(settings.address, key_of(self._guard))
        self._error_prefix = f"Federation.run: party {self._guard.identity.party!r}"
        self._state = PartyState(settings, schema, self._guard.identity.party)
        self.ledger = self._state.ledger
        self._budget = Budget(settings, schema.method, self.ledger)
        self._client_number = self._client_count = 0  # this party's number and the number of clients, from the server
        self._last_answered_step: tuple[
            int, ...
        ] = ()  # the kind, topic and round of the request that it has answered last
        self._parameter_buffer = np.empty(0, np.uint8)  # This buffer is reused for each request's parameters.

    def take_part(self, round: int) -> tuple[int, np.ndarray]:
        """Answers requests until the server ends a run at a round later than `round`, reconnecting if necessary.

        Returns the server's next round and the final parameters. Raises Timeout, InvalidArgument, MismatchError,
        TransportError, and any exception from training.
        """
        while True:
            channel, ended = self._connect(), threading.Event()
            try:
                start_thread("pycoll heartbeat", partial(_send_heartbeats, channel, ended))
                if (final := self._answer_requests(channel)) and final.round > round:
                    self._parameter_buffer = np.empty(0, np.uint8)
                    return final.round, final.common.view(self._schema.dtype)
            finally:
                ended.set()
                channel.close()

    def _connect(self) -> Channel:
        address, timeout = self._settings.address, self._settings.timeout
        begin, pause, has_warned = time.monotonic(), _RETRY_DELAYS[0], False
        while True:
            try:
                return self._handshake(min(_CONNECT_TIMEOUT, timeout))
            except Denied as error:
                raise TransportError(
                    f"{self._error_prefix} failed mutual authentication with {address}: {printable(error)}"
                ) from None
            except (OSError, ValueError) as error:
                if isinstance(error, InvalidArgument):
                    raise
                why = printable(getattr(error, "strerror", None) or error)
            if (waited := time.monotonic() - begin) >= timeout:
                raise Timeout(
                    f"{self._error_prefix} could not connect to the server at {address} in {timeout:g} s: {why}"
                )
            if waited > _WARN_AFTER and not has_warned:
                log.warning("federation: trying to connect to %s for up to %g s: %s", address, timeout, why)
                has_warned = True
            time.sleep(pause * random.SystemRandom().uniform(0.5, 1))
            pause = min(2 * pause, _RETRY_DELAYS[1])

    def _handshake(self, seconds: float) -> Channel:
        connection = self._dialer.dial(seconds)
        assert isinstance(connection, SecureConnection)
        try:
            if mismatch := self._identity_mismatch(connection):
                raise Denied(mismatch)
            connection.most_bytes = most_bytes(SERVICE)
            hello = {"protocol": VERSION, SUMMARIES: self._schema.summaries}
            hello |= {**self._schema.facts(), **self._schema.model.outline}
            connection.request("hello", json.dumps(hello).encode(), seconds)
            return Channel(connection, self._read_welcome(parse_json(connection.receive(seconds).decode())))
        except BaseException:
            connection.close()
            raise

    def _identity_mismatch(self, connection: SecureConnection) -> str:
        """Returns why the peer is not this party's server, or "" if it is.

        It checks the name in the peer's certificate besides the permission "join", which parties and ranks may have
        too.
        """
        peer = connection.peer
        if denial := self._guard.denial(peer, ["join"]):
            return denial.sentence
        if peer.party == _SERVER_NAME or self._guard.policy.join == (f"party:{peer.party}",):
            return ""
        return (
            f"it is {peer}, wanted party {_SERVER_NAME!r}; a server of another name needs "
            '{"join": ["party:NAME"]} in the policy.json of each party'
        )

    def _read_welcome(self, answer: object) -> float:
        """Reads the server's handshake reply, and returns the server's `silence` timeout in seconds.

        Raises ConnectionError if the server has refused this party, but another attempt to connect may succeed.
        """
        fields = answer if isinstance(answer, dict) else {}
        if reason := fields.get("reason"):
            why = printable(fields.get("why"))
            if reason in ("mismatch", WITH_FROZEN) and fields.get("protocol") != VERSION:
                reason, why = "mismatch", f"it has protocol {VERSION} and the server another, {SAME_RELEASE}"
            if reason in ("occupied", "rate", "ending"):
                raise ConnectionError(why)
            if reason == WITH_FROZEN and self._schema.model.include_frozen("the server sends them"):
                raise ConnectionError(why)
            kind = MismatchError if reason in ("mismatch", WITH_FROZEN) else TransportError
            raise kind(f"Federation.run: the server at {self._settings.address} refused this client: {why}")
        client, clients, silence = fields.get("client", -1), fields.get("clients", 0), fields.get("silence", 0)
        are_numbers = type(client) is int and type(clients) is int and isinstance(silence, (int, float))
        are_numbers &= bool(re.fullmatch("[0-9a-f]+", updated := str(fields.get("updated", 0))))
        if not (are_numbers and 0 <= client < clients <= _MAX_CLIENTS and 0 < silence < math.inf):
            raise TransportError(
                f"{self._error_prefix} got {printable(answer)} from the server, wanted a handshake reply"
            )
        if self._data_entry_count not in (1, clients):
            raise InvalidArgument(
                f"{self._error_prefix} has data of {self._data_entry_count} clients, wanted its own alone "
                f"or that of all {clients}"
            )
        self._schema.model.follow(updated)
        self._client_number, self._client_count = client, clients
        log.info("federation: connected to %s as client %d of %d", self._settings.address, client, clients)
        return silence

    def _answer_requests(self, channel: Channel) -> Request | None:
        """Answers requests until the server sends STOP, and returns that request; None if the connection ends first."""
        reply: Reply | None = None
        while True:
            try:
                if reply:
                    channel.send(Header(reply.kind, reply.topic, reply.round, reply.client, reply.samples), reply.body)
                    reply = None
                request, counted = self._receive(channel)
            except OSError as error:
                log.warning("federation: the connection to the server has ended: %s", printable(error))
                return None
            except ValueError as error:
                raise TransportError(
                    f"{self._error_prefix} refuses the server at {self._settings.address}: {error}"
                ) from None
            self._state.check_ledger(counted)
            if request.kind == Kind.STOP:
                with suppress(OSError):
                    channel.send(Header(Kind.STOP, request.topic, request.round, self._client_number, 0))
                return request
            reply = self._reply_to(request, counted)

    def _receive(self, channel: Channel) -> tuple[Request, int]:
        """Returns the next request, and the last round in which this party's update was aggregated.

        Nothing is allocated before the header has been validated.
        """
        header, model = self._next_header(channel), self._schema.model
        if header.kind == FROZEN_WEIGHTS and model.kept:
            if header.own != (kept := model.kept.read()).nbytes or header.common:
                raise ValueError(f"it announces {header.own} bytes of frozen weights, wanted {kept.nbytes}")
            model.take_frozen(channel.fill(np.empty(kept.nbytes, np.uint8)).view(kept.dtype), "the server")
            header = self._next_header(channel)
        config = b""
        if header.kind == CONFIG:
            if header.own > MOST_BYTES or header.common:
                raise ValueError(f"it announces {header.own} bytes of config, wanted at most {MOST_BYTES}")
            config, header = channel.fill(np.empty(header.own, np.uint8)).tobytes(), self._next_header(channel)
        kind, topic, form = Kind(header.kind), Topic(header.topic), Form(channel.flags)
        if not self._schema.allows(kind, topic) or header.client != self._client_number or header.round < 0:
            raise ValueError(
                f"it asks client {header.client} for {kind.name} {topic.name} in round {header.round}, which the "
                f"method of client {self._client_number} does not allow"
            )
        own, common = self._schema.with_form(form).request_bytes(
            kind, Topic.UPDATE if kind == Kind.STOP else topic, self._client_count
        )
        if header.own not in own or header.common not in common:
            raise ValueError(
                f"it announces {header.own} and {header.common} bytes, wanted at most {own[-1]} and {common[-1]}"
            )
        blob = channel.fill(np.empty(header.own, np.uint8))
        if self._parameter_buffer.size != header.common:
            self._parameter_buffer = np.empty(header.common, np.uint8)
        request = Request(
            kind, header.round, {self._client_number: blob}, channel.fill(self._parameter_buffer), topic, form, config
        )
        return request, header.number

    def _next_header(self, channel: Channel) -> Header:
        while (header := channel.next_header()).kind == NOTICE and header.own <= MAX_NOTICE_BYTES:
            text = channel.fill(np.empty(header.own, np.uint8)).tobytes()
            log.warning("federation: the server says: %s", printable(text.decode(errors="replace")))
        if mismatch := self._identity_mismatch(channel.connection):
            raise ValueError(mismatch)
        return header

    def _reply_to(self, request: Request, counted: int) -> Reply:
        before, self._last_answered_step = self._last_answered_step, (request.kind, request.topic, request.round)
        if request.kind > Kind.KEYS and before != (request.kind - 1, *self._last_answered_step[1:]):
            self._last_answered_step = ()  # It was started again within a secure sum, and has lost its keys.
            return request.reply(self._client_number)
        # A secure sum is refused at its first step, so that the party does not count as one of its dropouts.
        if request.kind in (Kind.PLAIN, Kind.KEYS) and not self._budget.allows(request.topic):
            self._last_answered_step = ()
            return request.reply(self._client_number, DECLINED)
        has_feedback = (request.kind, request.topic) == (Kind.PLAIN, Topic.UPDATE) and self._state.has_feedback
        if has_feedback:
            self._host.residuals = {self._client_number: self._state.after(counted)}
        (reply,) = self._host.answer(request)
        if request.topic == Topic.UPDATE and request.kind in (Kind.PLAIN, Kind.MASKED) and reply.samples != DROPPED:
            self._state.note_round(request.round)
            self._budget.spend()
        if has_feedback:
            self._state.keep(request.round, self._host.residuals.get(self._client_number))
        return reply


def _send_heartbeats(channel: Channel, ended: threading.Event) -> None:
    """Sends heartbeats until `ended` is set, also while the party trains, which may outlast the server's timeout."""
    with suppress(OSError):
        while not ended.wait(channel.interval):
            channel.send_heartbeat()
