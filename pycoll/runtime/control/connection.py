"""A connection between two processes that prove to each other that they have the key, without sending it.

    caller  "pycoll", version, rank, size, 16 random bytes, and the HMAC of all that
    callee  16 random bytes and the HMAC of the session; zeros if the greeting's HMAC is wrong
    caller  the HMAC of the session

The session is the greeting with the callee's random bytes, so neither proof is good for another connection. A message
is its length, an HMAC and its payload. That HMAC also covers the session, the direction and the message's number.

It is not encrypted, so it serves within a machine, and for keys that do not encrypt. Others use tls_connection.py.
"""

import hmac
import secrets
import socket
import struct
import threading
import time
from typing import Any

from ...base.arguments import wait_limit
from ..security.key import Key
from ..security.user_key import keys_differ
from . import requests
from .sockets import is_near

_GREETING = struct.Struct("!6sHII16s")
_MAGIC, _VERSION = b"pycoll", 2
_ENCRYPTS = 0x100  # in a greeting's version: the caller will call again in TLS if the callee wants that
_NONCE, _MAC = 16, 32  # bytes
_HEAD = struct.Struct("!I32s")
_CALLER, _CALLEE = b"caller", b"callee"
_PREFIX = _MAGIC + b"->"  # in place of a greeting's version; the name of an inner listener follows
HEAD_BYTES = 16  # of a prefix, and of a greeting up to its size
RENDEZVOUS_PREFIX = _PREFIX.ljust(HEAD_BYTES)  # A shared port cannot see in TLS that a caller is a rank.
_TLS = b"\x16\x03"  # begins a ClientHello
#: What a secure callee answers to a greeting, and one in clear to TLS.
IS_SECURE, _IS_CLEAR = b"\xff" * (_NONCE + _MAC), b"pycoll in clear"


class Refused(ConnectionError):
    """The two ends have different keys."""


class Denied(Refused):
    """A secure end does not accept the other, and another attempt would end alike."""


class NeedsTls(Denied):
    """Of a connection without TLS. An end whose key encrypts goes on with a TlsConnection. head: read already."""

    def __init__(self, head: bytes = b"") -> None:
        super().__init__("it encrypts, and this process does not; PYCOLL_SECURE must be the same on all ranks")
        self.head = head


def prefix_of(inner: str) -> bytes:
    """What a caller of a shared port sends first. Raises ValueError for what is no name of an inner listener."""
    if inner and not (inner.isascii() and inner.isalnum() and len(_PREFIX) + len(inner) <= HEAD_BYTES):
        raise ValueError(f"{inner!r} is not a valid listener name, wanted up to 8 letters and digits")
    return (_PREFIX + inner.encode()).ljust(HEAD_BYTES) if inner else b""


def is_prefix(head: bytes | bytearray) -> bool:
    return head.startswith(_PREFIX)


def is_tls(head: bytes | bytearray) -> bool:
    return head.startswith(_TLS)


def inner_named(prefix: bytearray) -> str:
    return prefix[len(_PREFIX) :].decode("latin-1").rstrip()


def is_rank(head: bytes | bytearray) -> bool:
    """By a caller's first bytes. Ranks at a rendezvous say how many they are, and other callers do not."""
    if is_prefix(head) or not head.startswith(_MAGIC):
        return head == RENDEZVOUS_PREFIX
    return _GREETING.unpack(head.ljust(_GREETING.size))[3] > 0


def will_encrypt(head: bytes) -> bool:
    """By the first bytes of a greeting."""
    return _GREETING.unpack(head.ljust(_GREETING.size))[:2] == (_MAGIC, _VERSION | _ENCRYPTS)


def may_begin(head: bytes | bytearray) -> bool:
    """Whether a greeting, a prefix or TLS begins so."""
    return any(begin.startswith(head[: len(begin)]) for begin in (_MAGIC, _TLS))


def may_greet(connected: socket.socket) -> bool:
    """False if the caller's first bytes show that it sends no greeting. It does not wait. Raises OSError."""
    try:
        return may_begin(connected.recv(len(_MAGIC), socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except BlockingIOError:
        return True


class Connection:
    """Methods raise OSError when it has ended, and ValueError for bytes that no holder of the key has sent.

    One thread may send while another one reads or closes. head: what has been read from the socket already.
    """

    def __init__(self, connected: socket.socket, key: Key, head: bytes = b"") -> None:
        self.socket, self.key, self.opened = connected, key, time.monotonic()
        self.rank, self.size = -1, 0  # what the caller says of itself
        self.most_bytes = requests.MOST_BYTES  # of a message that comes
        self.service = ""  # at the callee
        self.claims_rank = False  # at the callee: the caller's first bytes are those of a rank at a rendezvous
        self._own, self._other = _CALLEE, _CALLER
        self._secret = key.secret  # A job may draw its key while its ranks are connected.
        self._session, self._sent, self._got = b"", 0, 0
        self._buffer = bytearray(head)
        self._sending = threading.Lock()
        if connected.family != socket.AF_UNIX:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @property
    def closed(self) -> bool:
        return self.socket.fileno() < 0

    @property
    def stream(self) -> Any:
        """What carries its bytes, with a socket's methods."""
        return self.socket

    def record(self, event: str, **facts: Any) -> None:
        """In a secure job's audit log, with who has called."""

    def close(self) -> None:
        with self._sending:  # Else a send could write to whatever gets the descriptor next.
            self.socket.close()

    # ---- The handshake. It reads only what it needs, and is called when the socket is readable.

    def greet(self, rank: int, size: int) -> None:
        self._secret = self.key.secret
        self._own, self._other = _CALLER, _CALLEE
        version = _VERSION | _ENCRYPTS * self.key.encrypts
        self._session = _GREETING.pack(_MAGIC, version, rank, size, secrets.token_bytes(_NONCE))
        self.socket.sendall(self._session + self._mac(b"greeting"))

    def hear_callee(self) -> bool:
        """True once the callee has proven itself, and has been sent the caller's proof."""
        if (answer := self._read(_NONCE + _MAC)) is None:
            return False
        if answer == IS_SECURE:
            raise NeedsTls
        if not any(answer):
            raise Refused(keys_differ())
        self._session += answer[:_NONCE]
        self._check(answer[_NONCE:], _CALLEE)
        self.socket.sendall(self._mac(_CALLER))
        return True

    @property
    def is_greeted(self) -> bool:
        """The caller has the key, or replays the greeting of one that has."""
        return self.rank >= 0

    def hear_caller(self) -> bool:
        """True once the caller has proven itself."""
        if self.is_greeted:
            if (proof := self._read(_MAC)) is not None:
                self._check(proof, _CALLER)
            return proof is not None
        if self._hear_head() and (greeting := self._read(_GREETING.size + _MAC)) is not None:
            if is_tls(greeting) or is_tls(greeting.removeprefix(RENDEZVOUS_PREFIX)):
                self.socket.sendall(_IS_CLEAR)
                raise Denied("it encrypts, and this job does not; PYCOLL_SECURE must be the same on all ranks")
            self._session = greeting[: _GREETING.size]
            magic, version, rank, size, _ = _GREETING.unpack(self._session)
            if (magic, version & ~_ENCRYPTS) != (_MAGIC, _VERSION):
                raise ValueError("it sent no greeting")
            if not hmac.compare_digest(greeting[_GREETING.size :], self._mac(b"greeting")):
                self.socket.sendall(bytes(_NONCE + _MAC))
                raise Refused(f"it says that it is rank {rank}, and {keys_differ()}")
            self._session += secrets.token_bytes(_NONCE)
            self.socket.sendall(self._session[-_NONCE:] + self._mac(_CALLEE))
            self.rank, self.size = rank, size
        return False

    def _hear_head(self) -> bool:
        """True if it was complete before, so that the socket is still readable. Raises NeedsTls."""
        if not (was_complete := len(self._buffer) >= HEAD_BYTES):
            self.fill(HEAD_BYTES - len(self._buffer))
        if len(head := bytes(self._buffer)) == HEAD_BYTES:
            self.claims_rank = is_rank(head)
            if self.key.encrypts and (is_tls(head) or is_prefix(head) or not is_near(self.socket)):
                raise NeedsTls(head)
        return was_complete

    def _read(self, count: int) -> bytes | None:
        self.fill(count - len(self._buffer))
        return self._take(count) if len(self._buffer) == count else None

    def _take(self, count: int) -> bytes:
        data = bytes(memoryview(self._buffer)[:count])
        del self._buffer[:count]
        return data

    def _mac(self, *parts: bytes | memoryview) -> bytes:
        mac = hmac.new(self._secret.encode(), self._session, "sha256")
        for part in parts:
            mac.update(part)
        return mac.digest()

    def _check(self, mac: bytes, *parts: bytes | memoryview) -> None:
        if not hmac.compare_digest(mac, self._mac(*parts)):
            raise ValueError("it sent bytes that were not signed with the job's key")

    # ---- Messages

    def sign(self, payload: bytes | memoryview) -> bytes:
        """The head of the next message that is sent."""
        self._sent += 1
        return _HEAD.pack(len(payload), self._mac(self._own, (self._sent - 1).to_bytes(8, "big"), payload))

    def send(self, payload: bytes | memoryview, seconds: float) -> None:
        with self._sending:
            head = self.sign(payload)
            self.socket.settimeout(wait_limit(seconds))
            for part in (head + payload,) if len(payload) < 1 << 16 else (head, payload):
                self.stream.sendall(part)

    def request(self, name: str, body: bytes, seconds: float) -> None:
        self.send(name.encode() + b" " + body, seconds)

    def parse(self, message: bytes) -> tuple[str, bytes]:
        """At the callee: the name and the body of a request that the caller may make."""
        return requests.parse(self.service, message)

    def may_wait(self, request: str) -> bool:
        """At the callee: whether a caller whose request is not answered yet is still there, and may still make it."""
        return not self.closed

    def fill(self, most: int = 1 << 16) -> None:
        """Reads what has come, for message()."""
        self._append(self.socket.recv(most))

    def _append(self, data: bytes) -> None:
        if not data:
            raise ConnectionResetError("the other end has closed the connection")
        self._buffer += data

    def _checked(self, length: int) -> int:
        if length > self.most_bytes:
            raise ValueError(f"it announced a message of {length} bytes, wanted at most {self.most_bytes}")
        return length

    def message(self) -> bytes | None:
        """The next one, if all of it has been read."""
        if len(self._buffer) < _HEAD.size:
            return None
        length, mac = _HEAD.unpack_from(self._buffer)
        if len(self._buffer) < _HEAD.size + self._checked(length):
            return None
        del self._buffer[: _HEAD.size]
        payload = self._take(length)
        self._accept(mac, payload)
        return payload

    def receive(self, seconds: float) -> bytes:
        """The next message. After a TimeoutError, for so long a silence, it may be called again."""
        self.socket.settimeout(wait_limit(seconds))
        while (found := self.message()) is None:
            self._append(self.stream.recv(1 << 16))
        return found

    def receive_into(self, view: memoryview, seconds: float) -> None:
        """The next message, which must be as long as the view."""
        self.socket.settimeout(wait_limit(seconds))
        while len(self._buffer) < _HEAD.size:
            self.fill(_HEAD.size)
        length, mac = _HEAD.unpack(self._take(_HEAD.size))
        self._read_payload(view, length)
        self._accept(mac, view)

    def _read_payload(self, view: memoryview, length: int) -> None:
        if length != len(view):
            raise ValueError(f"it announced a message of {length} bytes, wanted {len(view)}")
        done = min(len(self._buffer), length)
        view[:done] = self._take(done)
        while done < length:
            if not (count := self.stream.recv_into(view[done:])):
                raise ConnectionResetError("the other end has closed the connection")
            done += count

    def _accept(self, mac: bytes, payload: bytes | memoryview) -> None:
        self._check(mac, self._other, self._got.to_bytes(8, "big"), payload)
        self._got += 1
