"""The client of join_server.py, by which a process asks to join a running job."""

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

_SEND_TIMEOUT = 5.0  # seconds to send a request
_RETRY_INTERVAL = 0.1  # seconds between two attempts
_SILENCE_TIMEOUT = 1.0  # seconds of a member's silence after which others are tried
_POLL_INTERVAL = 0.05  # seconds between two checks of the probes
_WARNING_DELAY = 5.0  # seconds of waiting after which unreachable members are logged
_MOST_MISSED_GROWS = 3  # calls of grow() that other members may make while the contacted one stays silent


class JobEnded(TransportError):
    """The job that a restarted rank was told to rejoin has ended: none of its members is running."""


def knock(
    addresses: Sequence[str], settings: Settings, learn: Callable[[Any], object] | None = None, failure: str = ""
) -> Invitation:
    """Asks a running job to admit this process, and returns the invitation once it arrives.

    It contacts whichever member in `addresses` answers first, and stores the job's key in `settings.key`.

    learn: fetches the members' training state before the admission, given their reply to the request "ask". If it
        raises OSError, the join starts over. Its time does not count towards the timeout.
    failure: why the previous attempt failed, if there was one.

    Raises Timeout if no invitation arrives in time; InvalidArgument if the members require newcomers to fetch the state
    and `learn` is None; JobEnded if `settings.directed` and the members have ended; TransportError if TLS
    authentication is refused.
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
        time.sleep(_RETRY_INTERVAL)
    why = client.pause or (f"{why}; the last join attempt failed: {failure}" if failure else why)
    if client.trouble:
        why = (client.trouble if why == "no response" else f"{client.trouble}; {why}") + f"; {PAIR_REMEDIES}"
    elif not (client.has_connected or all(map(is_loopback, contacted(settings)))):
        why += f"; {LISTENER_REMEDIES}"
    raise Timeout(f"init: could not join the job at {places} within {settings.timeout:g} s: {why}")


def _own_name() -> bytes:
    """Returns a name for this process that stays the same when it is restarted."""
    hosts: list[str] = []
    with suppress(Error):
        hosts = _core.own_hosts("")
    return hashlib.sha256(repr((socket.gethostname(), hosts[:1], program())).encode()).hexdigest()[:16].encode()


class _JoinClient:
    def __init__(self, addresses: Sequence[str], settings: Settings) -> None:
        self._addresses, self._key, self._was_redirected = addresses, settings.key, settings.directed
        self._initial_key = replace(self._key)  # What one attempt learns is not used for the next.
        self._deadline = time.monotonic() + settings.timeout
        # a connection to a member that kept running while another one was silent
        self._fallback_connection: Connection | None = None
        self.pause = ""  # the members' last message about the backoff
        self.trouble = ""  # the members that the last attempt could not reach
        self.has_connected = False
        self._settings, self._start_time, self._has_warned = settings, time.monotonic(), False

    @property
    def seconds_left(self) -> float:
        return self._deadline - time.monotonic()

    def join(self, learn: Callable[[Any], object] | None) -> Invitation:
        member, self._fallback_connection = self._fallback_connection or self._connect(), None
        self.has_connected = True
        with closing(member):
            self._key.adopt(member.key)
            with closing(ReachabilityClient(member, self._settings, self._start_time)) as probes:
                try:
                    if learn:
                        self._fetch_state(member, probes, learn)
                    with suppress(BrokenPipeError, ConnectionResetError):  # A refusal may still be there to read.
                        member.request("knock", _own_name(), _SEND_TIMEOUT)
                    answer = self._await_reply(member, probes)
                finally:
                    self.trouble = probes.trouble()
        if answer == ASK_FIRST:
            raise InvalidArgument(
                "init: the job admits joining ranks through a pycoll.Handover; got wait=True, wanted wait=False in "
                "pycoll.init() and comm.rejoin()"
            )
        return Invitation(**json.loads(answer))

    def _fetch_state(self, member: Connection, probes: ReachabilityClient, learn: Callable[[Any], object]) -> None:
        """Waits until all members are reachable, and then fetches their training state by calling `learn`.

        Reachability comes first because the members copy their state for each newcomer that asks for it.
        """
        self._handle_notice(self._receive(member), probes)
        last_message = time.monotonic()
        while probes.trouble():
            if time.monotonic() < last_message + _SILENCE_TIMEOUT and self.seconds_left > 0:
                try:
                    notice = member.receive(_POLL_INTERVAL)
                except TimeoutError:
                    continue
            else:
                notice = self._receive(member)
            self._handle_notice(notice, probes)
            last_message = time.monotonic()
        member.request("ask", b"", _SEND_TIMEOUT)
        answer, since = self._await_reply(member, probes), time.monotonic()
        limit_retransmission(member, 0)  # The transfer may congest the link, and a new connection would repeat it.
        try:
            learn(json.loads(answer))
        finally:
            self._deadline += time.monotonic() - since
        limit_retransmission(member, UNACKNOWLEDGED)

    def _await_reply(self, member: Connection, probes: ReachabilityClient) -> bytes:
        while (message := self._receive(member)).startswith((PAUSED, PEERS)):
            self._handle_notice(message, probes)
        return message

    def _handle_notice(self, notice: bytes, probes: ReachabilityClient) -> None:
        if notice.startswith(PEERS):
            probes.follow(notice.removeprefix(PEERS))
        elif message := notice.removeprefix(PAUSED).decode():
            self.pause = message
            log.warning("init: %s", message)
        elif (
            not self._has_warned
            and time.monotonic() > self._start_time + _WARNING_DELAY
            and (trouble := probes.trouble())
        ):
            self._has_warned = True
            log.warning("init: waiting to join, because %s; %s", trouble, PAIR_REMEDIES)

    def _connect(self) -> Connection:
        try:
            return dial(self._addresses, self._initial_key, self.seconds_left, once=self._was_redirected)
        except (ConnectionRefusedError, ConnectionResetError) as error:
            raise JobEnded(f"init: the job to be joined has ended: {error}") from None

    def _receive(self, member: Connection) -> bytes:
        """Waits for the contacted member's next message.

        A training step may take any time, so silence alone is no failure. It raises ConnectionError only after other
        members have called grow() several times while the contacted member stayed silent.
        """
        rounds = 0
        while True:
            with suppress(TimeoutError):
                return member.receive(min(_SILENCE_TIMEOUT, max(self.seconds_left, 0.001)))
            with suppress(InterruptedError):
                other = dial(self._addresses, self._initial_key, self.seconds_left, request="watch", unless=member)
                if (rounds := rounds + 1) == _MOST_MISSED_GROWS:
                    self._fallback_connection = other
                    raise ConnectionError("the contacted member does not respond, although others do")
                other.close()
