"""Connects to several control ports in parallel, so that one that is down or unresponsive causes no delay."""

import errno
import math
import os
import random
import selectors
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any, cast

from ...base.threads import start_thread
from ...errors import TransportError
from ..security.key import Key, Kind, split_address, user_key
from .connection import RENDEZVOUS_PREFIX, Connection, Denied, NeedsTls, Refused, prefix_of
from .connections import connection_over
from .shared_port import shortcut
from .sockets import call_local, is_near, key_socket_of, user_of

_MOST_PARALLEL = 8  # addresses that are tried at the same time
_CONNECT_TIMEOUT = 2.0  # seconds after which a pending connect is restarted; TCP repeats its SYN after one
_SILENCE_TIMEOUT = 10.0  # seconds after which an address that is silent makes room for another
_RETRY_INTERVAL = 0.02  # seconds between two attempts, for each address that refuses
# The ranks of a large job together make at most this many attempts a second, but each waits at most this many seconds.
_ATTEMPTS_PER_SECOND, _LONGEST_INTERVAL = 1000, 2.0
_LOOKUP_POLL_INTERVAL = 0.002  # seconds between two checks of pending name lookups
_LOCAL_KEY_TIMEOUT = 1.0  # for a process of this machine to tell its key

#: Takes a socket that is connected to a proxy, and returns a socket that leads to the callee. It may block.
Tunnel = Callable[[socket.socket], socket.socket]


class Call:
    """One non-blocking attempt to connect and authenticate.

    Its socket must be registered in a selector, with data=<this Call>, until advance() returns True.

    place: the socket address to connect to.
    key: the job's key. If its secret is not set, a callee on this machine is asked for it, which may block for a
        second; failing that, the per-user key is used.
    caller: the rank and world size to send in the greeting.
    inner: the listener's name, if several listeners share the port.

    Raises OSError if the socket cannot be opened, and ValueError if `inner` is not a valid name.
    """

    def __init__(self, family: int, place: Any, key: Key, caller: tuple[int, int] = (0, 0), inner: str = "") -> None:
        self._rank_and_size, self._inner_listener_name, self._prefix = caller, inner, prefix_of(inner)
        self.tunnel: Tunnel | None = None  # It is set if the address is a proxy's.
        if family != socket.AF_UNIX:
            family, place = shortcut(family, place)
        self._family, self._sockaddr = family, place
        self._callee_wants_tls = False
        self.awaits_handshake = False
        self._connect(key)

    def _connect(self, key: Key) -> None:
        family, place = self._family, self._sockaddr
        connecting = socket.socket(family)
        connecting.setblocking(False)
        self.connection, self.events = connection_over(connecting, key), selectors.EVENT_WRITE
        refused = connecting.connect_ex(place)
        if family == socket.AF_UNIX and (refused or os.geteuid() not in (0, user_of(connecting))):
            connecting.close()
            raise ConnectionRefusedError("no process of this user listens there")

    def advance(self, selector: selectors.BaseSelector) -> bool:
        """Takes the next step of connecting and authenticating, once the selector reports the socket ready.

        Returns True once both ends are authenticated. Raises OSError if the connection fails or is refused, and
        ValueError if the callee's bytes fail authentication.
        """
        connection = self.connection
        if self.events == selectors.EVENT_READ:
            return self._read_handshake(selector)
        if code := connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))
        key, opened = self._key_for(connection), connection.socket
        if self.tunnel and (opened := self.tunnel(connection.socket)) is not connection.socket:
            selector.register(opened, self.events, selector.unregister(connection.socket).data)
            connection.close()
            self.connection = connection_over(opened, key)
        uses_tls = bool(key.guard) or self._callee_wants_tls or (key.encrypts and not is_near(opened))
        # The prefix leaves first, so that both ends load OpenSSL and hash the secret at the same time.
        if prefix := self._prefix or RENDEZVOUS_PREFIX * (uses_tls and self._rank_and_size[1] > 0):
            opened.sendall(prefix)
        self.connection = connection_over(opened, key, uses_tls=uses_tls)
        self.connection.greet(*self._rank_and_size)
        self.awaits_handshake = uses_tls
        self.events = selectors.EVENT_READ
        selector.modify(opened, self.events, selector.get_key(opened).data)
        return False

    def _key_for(self, connection: Connection) -> Key:
        if (key := connection.key).kind != "unknown":
            return key
        if callee_key := _key_of_callee(connection.socket, self._inner_listener_name):
            return key.with_secret_of(callee_key)
        is_rank = self._rank_and_size[1] > 0  # Ranks that do not encrypt meet without a key.
        return key if is_rank and not key.encrypts else key.with_secret_of(user_key())

    def _read_handshake(self, selector: selectors.BaseSelector) -> bool:
        """Reads the callee's handshake, and reconnects in TLS if the callee requires it.

        That happens when a port of this machine is forwarded to another machine.
        """
        former = self.connection
        try:
            return former.advance_connect()
        except NeedsTls:
            if not former.key.encrypts:
                raise
        self._callee_wants_tls = True
        self._connect(former.key)
        selector.register(self.connection.socket, self.events, selector.unregister(former.socket).data)
        former.close()
        return False


def _key_of_callee(connected: socket.socket, inner: str) -> Key | None:
    """Asks the callee for its key. Returns None unless it is a process of this user on this machine."""
    if not is_near(connected):
        return None
    try:
        local = call_local(key_socket_of(connected.getpeername()[1], inner), _LOCAL_KEY_TIMEOUT)
    except ConnectionRefusedError, BlockingIOError:
        return None
    with local:
        kind, _, secret = local.recv(256).decode().partition(" ")
    return Key(secret, cast(Kind, kind))


def dial(
    addresses: Sequence[str],
    key: Key,
    seconds: float,
    *,
    caller: tuple[int, int] = (0, 0),
    request: str = "",
    unless: Connection | None = None,
    once: bool = False,
    tunnel: Tunnel | None = None,
    fallbacks: Sequence[str] = (),
) -> Connection:
    """Connects to the addresses in parallel, and returns the first connection that authenticates.

    addresses: each is "host:port" or "key@host:port"; "/name" after the port selects a listener behind a shared port.
    seconds: the timeout. Asking a callee on this machine for its key may exceed it.
    caller: this process's rank and world size.
    request: if given, this request is sent on each connection, and the first connection that replies is returned.
    unless: a connection that aborts the attempt with InterruptedError when it becomes readable.
    once: do not retry failed attempts.
    tunnel: opens a tunnel if the address is a proxy's, and must enforce the timeout itself.
    fallbacks: addresses on other networks, which are tried too if no connection is made at first.

    Raises TimeoutError with the last failure's reason, Refused if the only address has another key, Denied if
    certificates or security settings rule the connection out, and with `once` any OSError.
    """
    deadline = time.monotonic() + seconds
    fall_back = time.monotonic() + min(_CONNECT_TIMEOUT, seconds / 2) if fallbacks else math.inf
    with selectors.DefaultSelector() as selector:
        calls = _DialAttempts(selector, key, caller, request, tunnel)
        if unless:
            selector.register(unless.socket, selectors.EVENT_READ)
        try:
            renewal, interval = 0.0, _RETRY_INTERVAL * min(len(addresses), _MOST_PARALLEL)
            longest = max(interval, min(caller[1] / _ATTEMPTS_PER_SECOND, _LONGEST_INTERVAL))
            while (now := time.monotonic()) < deadline:
                if now >= fall_back:
                    if not calls.is_connected():
                        addresses, renewal = [*addresses, *fallbacks], now
                    fall_back = math.inf
                if now >= renewal:
                    calls.renew(addresses, anew=not once)
                    renewal = deadline if once else now + interval
                    interval = min(2 * interval, longest)
                calls.begin_resolved()
                pause = min(renewal, fall_back, deadline) - now if calls.is_busy() or not once else 0
                for ready, _ in selector.select(min(pause, _LOOKUP_POLL_INTERVAL) if calls.lookups else pause):
                    if ready.data is None:
                        raise InterruptedError("another connection became readable")
                    if connection := calls.advance(ready.data):
                        return connection
                if not calls.is_busy() and (once or isinstance(calls.why, Refused if len(addresses) == 1 else Denied)):
                    if fall_back == math.inf or isinstance(calls.why, Refused):
                        raise calls.why
                    fall_back = now
        finally:
            for call in list(calls.under_way):
                calls.end(call)
    raise TimeoutError(calls.reason())


def resolve(address: str, deadline: float) -> list[str]:
    """Returns the numeric IP addresses of "host:port". deadline: a time.monotonic() value.

    Raises OSError if the name is not resolved by then, and ValueError if the port is not a number.
    """
    lookup = _NameLookup(address)
    while (found := lookup.found) is None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the name {lookup.host} was not resolved in time")
        time.sleep(_LOOKUP_POLL_INTERVAL)
    if isinstance(found, Exception):
        raise ConnectionError(f"the name {lookup.host} was not resolved: {found}")
    return [place[0] for *_, place in found]


class _NameLookup:
    """A DNS lookup of a dial() address, which runs on a thread because getaddrinfo() takes no deadline.

    Raises ValueError if the address's port is not a number.
    """

    def __init__(self, address: str) -> None:
        self.key, rest = split_address(address)
        rest, _, self.inner = rest.partition("/")
        host, _, port = rest.rpartition(":")
        self.host, self._port = host.strip("[]"), int(port)
        self.found: Sequence[Any] | Exception | None = None  # It is None while the lookup runs.
        self._resolve(socket.AI_NUMERICHOST)
        if isinstance(self.found, socket.gaierror):
            self.found = None
            start_thread("pycoll's resolver", self._resolve)

    def _resolve(self, flags: int = 0) -> None:
        try:
            host = self.host.encode() if flags else self.host  # For a str, Python would import the codec for names.
            self.found = socket.getaddrinfo(host, self._port, type=socket.SOCK_STREAM, flags=flags)
        except (OSError, ValueError, OverflowError) as error:
            self.found = error.with_traceback(None)


class _DialAttempts:
    def __init__(
        self, selector: selectors.BaseSelector, key: Key, caller: tuple[int, int], request: str, tunnel: Tunnel | None
    ) -> None:
        self._selector, self._key, self._rank_and_size, self._request = selector, key, caller, request
        self._tunnel = tunnel
        self.under_way: dict[Call, str] = {}  # with their addresses
        self.lookups: dict[str, _NameLookup] = {}  # by their addresses
        self._awaiting_reply: set[Call] = set()
        self._has_stalled = False
        self._no_answer_error = ConnectionError("no response")
        self.why: OSError = self._no_answer_error

    def is_busy(self) -> bool:
        return bool(self.under_way or self.lookups)

    def is_connected(self) -> bool:
        return any(call.events == selectors.EVENT_READ for call in self.under_way)

    def reason(self) -> str:
        if self.lookups and self.why is self._no_answer_error:
            return f"the name {next(iter(self.lookups.values())).host} was not resolved in time"
        last = self.why.strerror or str(self.why)
        if not self._has_stalled or isinstance(self.why, Refused):
            return last
        # A post-quantum key fills whole packets.
        stall = "no response to the handshake, as when a process is stopped or an MTU is set too high"
        return stall if self.why is self._no_answer_error else f"{stall}; another attempt: {last}"

    def renew(self, addresses: Sequence[str], *, anew: bool) -> None:
        for call in list(self.under_way) if anew else ():
            age, connected = time.monotonic() - call.connection.opened, call.events == selectors.EVENT_READ
            self._has_stalled |= call.awaits_handshake and call not in self._awaiting_reply and age > _CONNECT_TIMEOUT
            if (age > _SILENCE_TIMEOUT and len(addresses) > _MOST_PARALLEL) if connected else age > _CONNECT_TIMEOUT:
                self.end(call)
        called = {*self.under_way.values(), *self.lookups}
        others = [address for address in dict.fromkeys(addresses) if address not in called]
        for address in random.SystemRandom().sample(others, min(len(others), _MOST_PARALLEL - len(called))):
            try:
                self.lookups[address] = _NameLookup(address)
            except (ValueError, TransportError) as error:
                self.why = ConnectionError(str(error))

    def begin_resolved(self) -> None:
        for address, lookup in list(self.lookups.items()):
            if (found := lookup.found) is None:
                continue
            del self.lookups[address]
            if isinstance(found, Exception):
                self.why = ConnectionError(str(found))
                continue
            try:
                self._begin(address, lookup, found)
            except (OSError, ValueError, OverflowError) as error:
                self.why = ConnectionError(str(error))

    def _begin(self, address: str, lookup: _NameLookup, found: Sequence[Any]) -> None:
        key = self._key.with_secret_of(lookup.key) if lookup.key and not self._key.guard else self._key
        for family, _, _, _, place in found:
            try:
                call = Call(family, place, key, self._rank_and_size, lookup.inner)
            except OSError as error:
                if error.errno == errno.EAFNOSUPPORT:
                    continue
                raise
            call.tunnel = self._tunnel
            self._selector.register(call.connection.socket, call.events, call)
            self.under_way[call] = address

    def advance(self, call: Call) -> Connection | None:
        """Advances one attempt, and returns its connection if it has succeeded. The caller then owns the connection."""
        connection = call.connection
        try:
            if call in self._awaiting_reply:
                connection.fill()
                if connection.message() is None:
                    return None
            elif not call.advance(self._selector):
                return None
            elif self._request:
                connection.request(self._request, b"", _LOCAL_KEY_TIMEOUT)
                self._awaiting_reply.add(call)
                return None
        except (OSError, ValueError) as error:
            if not isinstance(self.why, Refused):  # A refusal is more informative than the error of another address.
                # A traceback would keep the callers' frames, and all that they hold, until the next collection.
                self.why = error.with_traceback(None) if isinstance(error, OSError) else ConnectionError(str(error))
            self.end(call)
            return None
        self._selector.unregister(connection.socket)
        del self.under_way[call]
        return connection

    def end(self, call: Call) -> None:
        self._selector.unregister(call.connection.socket)
        call.connection.close()
        del self.under_way[call]
        self._awaiting_reply.discard(call)
