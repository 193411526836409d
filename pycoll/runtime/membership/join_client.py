"""The other side of join_server.py: a process that asks a job under way to let it in."""

import hashlib
import json
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

from ... import _core
from ...base.logger import log
from ...errors import Error, InvalidArgument, Timeout, TransportError
from ..bootstrap.networks import contacted
from ..bootstrap.redirect import program
from ..control.connection import Connection, Denied
from ..control.dial import dial
from ..control.route import LISTENER_REMEDIES, PAIR_REMEDIES
from ..control.shared_port import shared_port
from ..control.sockets import is_loopback
from ..environment.rank_state import State, note
from ..environment.settings import Settings
from ..security.key import split_address
from .join_server import ASK_FIRST, PAUSED, Invitation
from .prober import UNACKNOWLEDGED, limit_retransmission
from .reachability import PEERS
from .reachability_client import ReachabilityClient

_SENDING = 5.0  # seconds for a few bytes
_PAUSE = 0.1  # seconds between two attempts
_SILENCE = 1.0  # seconds of a member, after which others are tried
_POLL = 0.05  # seconds between two looks at the probes
_WARNING = 5.0  # seconds of waiting after which unreachable members are logged
_ROUNDS = 3  # of grow() that others may have had without an answer from this member


class JobEnded(TransportError):
    """The members to which a restarted rank was directed have all ended."""


def knock(
    addresses: Sequence[str], settings: Settings, learn: Callable[[Any], object] | None = None, failure: str = ""
) -> Invitation:
    """Waits at the first of these members that answers, until it is let in. The settings then have the job's key.

    learn: is given what members tell those who ask, before they are let in; where it raises an OSError, all begins
    anew. Its time does not count towards the timeout. failure: why the last meeting failed, if there was one.

    Raises Timeout; InvalidArgument if the members want newcomers to learn first, and there is no `learn`; JobEnded
    if `settings.directed`; TransportError if the two ends of a connection in TLS do not accept each other.
    """
    if settings.ports:  # If that fails, it is better that the members do not wait for this process.
        shared_port(settings.ports)
    client, why = _JoinClient(addresses, settings), "no response"
    places = " or ".join(split_address(address)[1] for address in addresses)
    note(State.JOINING)
    log.info("init: waiting to join the job at %s", places)
    while client.seconds_left > 0:
        try:
            return client.join(learn)
        except InvalidArgument, JobEnded:
            raise
        except Denied as denial:
            raise TransportError(f"init: the join was refused at {places}: {denial}") from None
        except (OSError, ValueError) as error:
            why = str(error)
        time.sleep(_PAUSE)
    why = client.pause or (f"{why}; the last join attempt failed: {failure}" if failure else why)
    if client.trouble:
        why = (client.trouble if why == "no response" else f"{client.trouble}; {why}") + f"; {PAIR_REMEDIES}"
    elif not (client.has_connected or all(map(is_loopback, contacted(settings)))):
        why += f"; {LISTENER_REMEDIES}"
    raise Timeout(f"init: could not join the job at {places} within {settings.timeout:g} s: {why}")


def _own_name() -> bytes:
    """The same for a process that is started again in this one's place."""
    hosts: list[str] = []
    with suppress(Error):
        hosts = _core.own_hosts("")
    return hashlib.sha256(repr((socket.gethostname(), hosts[:1], program())).encode()).hexdigest()[:16].encode()


class _JoinClient:
    def __init__(self, addresses: Sequence[str], settings: Settings) -> None:
        self._addresses, self._key, self._directed = addresses, settings.key, settings.directed
        self._known = replace(self._key)  # What one attempt learns is not used for the next.
        self._until = time.monotonic() + settings.timeout
        self._active: Connection | None = None  # to a member that went on while another one was silent
        self.pause = ""  # what the members have said of their back-off
        self.trouble = ""  # whom the last attempt could not reach
        self.has_connected = False
        self._settings, self._began, self._has_warned = settings, time.monotonic(), False

    @property
    def seconds_left(self) -> float:
        return self._until - time.monotonic()

    def join(self, learn: Callable[[Any], object] | None) -> Invitation:
        member, self._active = self._active or self._call(), None
        self.has_connected = True
        with closing(member):
            self._key.adopt(member.key)
            with closing(ReachabilityClient(member, self._settings, self._began)) as probes:
                try:
                    if learn:
                        self._learn(member, probes, learn)
                    with suppress(BrokenPipeError, ConnectionResetError):  # A refusal may still be there to read.
                        member.request("knock", _own_name(), _SENDING)
                    answer = self._answer(member, probes)
                finally:
                    self.trouble = probes.trouble()
        if answer == ASK_FIRST:
            raise InvalidArgument(
                "init: the job admits joining ranks through a pycoll.Handover; got wait=True, wanted wait=False in "
                "pycoll.init() and comm.rejoin()"
            )
        return Invitation(**json.loads(answer))

    def _learn(self, member: Connection, probes: ReachabilityClient, learn: Callable[[Any], object]) -> None:
        """Members copy their state for a newcomer that asks, so it first has to reach them all."""
        self._take_notice(self._receive(member), probes)
        heard = time.monotonic()
        while probes.trouble():
            if time.monotonic() < heard + _SILENCE and self.seconds_left > 0:
                try:
                    notice = member.receive(_POLL)
                except TimeoutError:
                    continue
            else:
                notice = self._receive(member)
            self._take_notice(notice, probes)
            heard = time.monotonic()
        member.request("ask", b"", _SENDING)
        answer, since = self._answer(member, probes), time.monotonic()
        limit_retransmission(member, 0)  # The transfer may congest the link, and a new connection would repeat it.
        try:
            learn(json.loads(answer))
        finally:
            self._until += time.monotonic() - since
        limit_retransmission(member, UNACKNOWLEDGED)

    def _answer(self, member: Connection, probes: ReachabilityClient) -> bytes:
        while (message := self._receive(member)).startswith((PAUSED, PEERS)):
            self._take_notice(message, probes)
        return message

    def _take_notice(self, notice: bytes, probes: ReachabilityClient) -> None:
        if notice.startswith(PEERS):
            probes.follow(notice.removeprefix(PEERS))
        elif sentence := notice.removeprefix(PAUSED).decode():
            self.pause = sentence
            log.warning("init: %s", sentence)
        elif not self._has_warned and time.monotonic() > self._began + _WARNING and (trouble := probes.trouble()):
            self._has_warned = True
            log.warning("init: waiting to join, because %s; %s", trouble, PAIR_REMEDIES)

    def _call(self) -> Connection:
        try:
            return dial(self._addresses, self._known, self.seconds_left, once=self._directed)
        except (ConnectionRefusedError, ConnectionResetError) as error:
            raise JobEnded(f"init: the job to be joined has ended: {error}") from None

    def _receive(self, member: Connection) -> bytes:
        """A member's step may take any time, so it counts as lost only when others have taken several."""
        rounds = 0
        while True:
            with suppress(TimeoutError):
                return member.receive(min(_SILENCE, max(self.seconds_left, 0.001)))
            with suppress(InterruptedError):
                other = dial(self._addresses, self._known, self.seconds_left, request="watch", unless=member)
                if (rounds := rounds + 1) == _ROUNDS:
                    self._active = other
                    raise ConnectionError("the contacted member does not respond, although others do")
                other.close()
