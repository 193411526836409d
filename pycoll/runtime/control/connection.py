"""A connection between two processes that prove to each other that they have the job's key, without sending it.

The caller (which connects) and the callee (which accepts) send in turn:

    caller  the greeting: "pycoll", version, rank, size, 16 random bytes; and the HMAC of all that
    callee  16 random bytes and the HMAC of the session; zeros if the greeting's HMAC is wrong
    caller  the HMAC of the session

The session is the greeting plus the callee's random bytes, so neither proof is valid for another connection. A message
is its length, an HMAC and its payload. That HMAC also covers the session, the direction and the message's number.

The connection is not encrypted, so it is used only within a machine, or if the job does not encrypt. Other connections
use tls_connection.py.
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
_WILL_ENCRYPT_FLAG = 0x100  # This flag in a greeting's version says that the caller will reconnect in TLS if asked.
_NONCE_BYTES, _MAC_BYTES = 16, 32  # bytes
_HEADER = struct.Struct("!I32s")
_CALLER, _CALLEE = b"caller", b"callee"
_PREFIX_START = _MAGIC + b"->"  # It starts a prefix, in which the name of an inner listener follows.
HEAD_BYTES = 16  # the length of a prefix, and of a greeting up to and including its size field
RENDEZVOUS_PREFIX = _PREFIX_START.ljust(HEAD_BYTES)  # A shared port cannot see in TLS that a caller is a rank.
_TLS_HELLO_START = b"\x16\x03"  # begins a ClientHello
#: A secure callee's answer to a plaintext greeting, and a plaintext callee's answer to TLS.
IS_SECURE, _PLAINTEXT_ONLY_REPLY = b"\xff" * (_NONCE_BYTES + _MAC_BYTES), b"pycoll in clear"


class Refused(ConnectionError):
    """Raised when authentication fails, as when the two ends have different keys."""


class Denied(Refused):
    """Raised when a peer is rejected for its certificate or security settings, so that a retry would fail too."""


class NeedsTls(Denied):
    """Raised when a connection that began in plaintext must use TLS, as when the other end requires it.

    If this end's key has `encrypts` set, it continues with a TlsConnection.
    head: the bytes that have been read from the socket already.
    """

    def __init__(self, head: bytes = b"") -> None:
        super().__init__("it encrypts, and this process does not; PYCOLL_SECURE must be the same on all ranks")
        self.head = head


def prefix_of(inner: str) -> bytes:
    """Returns the bytes that a client sends first to select the listener named `inner` behind a shared port.

    Raises ValueError if the name is not valid.
    """
    if inner and not (inner.isascii() and inner.isalnum() and len(_PREFIX_START) + len(inner) <= HEAD_BYTES):
        raise ValueError(f"{inner!r} is not a valid listener name, wanted up to 8 letters and digits")
    return (_PREFIX_START + inner.encode()).ljust(HEAD_BYTES) if inner else b""


def is_prefix(head: bytes | bytearray) -> bool:
    return head.startswith(_PREFIX_START)


def is_tls(head: bytes | bytearray) -> bool:
    return head.startswith(_TLS_HELLO_START)


def inner_named(prefix: bytearray) -> str:
    return prefix[len(_PREFIX_START) :].decode("latin-1").rstrip()


def is_rank(head: bytes | bytearray) -> bool:
    """Whether a caller's first bytes show that it is a rank connecting to a rendezvous.

    Only such callers send a world size in their greeting, or RENDEZVOUS_PREFIX before TLS.
    """
    if is_prefix(head) or not head.startswith(_MAGIC):
        return head == RENDEZVOUS_PREFIX
    return _GREETING.unpack(head.ljust(_GREETING.size))[3] > 0


def will_encrypt(head: bytes) -> bool:
    """Whether a greeting's first bytes say that the caller will reconnect in TLS if asked."""
    return _GREETING.unpack(head.ljust(_GREETING.size))[:2] == (_MAGIC, _VERSION | _WILL_ENCRYPT_FLAG)


def may_begin(head: bytes | bytearray) -> bool:
    """Whether a caller's first bytes can start a plaintext greeting, a prefix_of() a listener, or a TLS handshake."""
    return any(begin.startswith(head[: len(begin)]) for begin in (_MAGIC, _TLS_HELLO_START))


def may_greet(connected: socket.socket) -> bool:
    """Peeks at a caller's first bytes, and returns False if they start neither pycoll's handshake nor TLS.

    It does not block, and returns True if no bytes have arrived yet. Raises OSError.
    """
    try:
        return may_begin(connected.recv(len(_MAGIC), socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except BlockingIOError:
        return True


class Connection:
    """An authenticated, unencrypted message connection.

    Methods raise OSError once the connection has ended, and ValueError for data that fails authentication. One thread
    may send while another one reads or closes. head: what has been read from the socket already.
    """

    def __init__(self, connected: socket.socket, key: Key, head: bytes = b"") -> None:
        self.socket, self.key, self.opened = connected, key, time.monotonic()
        self.rank, self.size = -1, 0  # as claimed by the caller
        self.most_bytes = requests.MOST_BYTES  # the size limit of an incoming message
        self.service = ""  # It is set only at the callee.
        self.claims_rank = False  # at the callee: the caller's first bytes are those of a rank at a rendezvous
        self._own_role, self._peer_role = _CALLEE, _CALLER
        self._secret = key.secret  # A job may draw its key while its ranks are connected.
        self._session, self._messages_sent, self._messages_received = b"", 0, 0
        self._buffer = bytearray(head)
        self._send_lock = threading.Lock()
        if connected.family != socket.AF_UNIX:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @property
    def closed(self) -> bool:
        return self.socket.fileno() < 0

    @property
    def stream(self) -> Any:
        """The socket-like object that carries the connection's bytes."""
        return self.socket

    def record(self, event: str, **facts: Any) -> None:
        """Writes an event and the caller's identity to the audit log, if the job is secure."""

    def close(self) -> None:
        with self._send_lock:  # Else a send could write to whatever gets the descriptor next.
            self.socket.close()

    # ---- The handshake. It reads only what it needs, and is called when the socket is readable.

    def greet(self, rank: int, size: int) -> None:
        self._secret = self.key.secret
        self._own_role, self._peer_role = _CALLER, _CALLEE
        version = _VERSION | _WILL_ENCRYPT_FLAG * self.key.encrypts
        self._session = _GREETING.pack(_MAGIC, version, rank, size, secrets.token_bytes(_NONCE_BYTES))
        self.socket.sendall(self._session + self._mac(b"greeting"))

    def advance_connect(self) -> bool:
        """Advances the caller's handshake.

        Returns True once the callee is authenticated and has been sent the caller's proof.
        """
        if (answer := self._read(_NONCE_BYTES + _MAC_BYTES)) is None:
            return False
        if answer == IS_SECURE:
            raise NeedsTls
        if not any(answer):
            raise Refused(keys_differ())
        self._session += answer[:_NONCE_BYTES]
        self._check_mac(answer[_NONCE_BYTES:], _CALLEE)
        self.socket.sendall(self._mac(_CALLER))
        return True

    @property
    def is_greeted(self) -> bool:
        """Whether a correctly signed greeting has arrived. It may be a replay, so it authenticates nobody."""
        return self.rank >= 0

    def advance_accept(self) -> bool:
        """Advances the callee's handshake. Returns True once the caller is authenticated."""
        if self.is_greeted:
            if (proof := self._read(_MAC_BYTES)) is not None:
                self._check_mac(proof, _CALLER)
            return proof is not None
        if self._read_head() and (greeting := self._read(_GREETING.size + _MAC_BYTES)) is not None:
            if is_tls(greeting) or is_tls(greeting.removeprefix(RENDEZVOUS_PREFIX)):
                self.socket.sendall(_PLAINTEXT_ONLY_REPLY)
                raise Denied("it encrypts, and this job does not; PYCOLL_SECURE must be the same on all ranks")
            self._session = greeting[: _GREETING.size]
            magic, version, rank, size, _ = _GREETING.unpack(self._session)
            if (magic, version & ~_WILL_ENCRYPT_FLAG) != (_MAGIC, _VERSION):
                raise ValueError("it sent no greeting")
            if not hmac.compare_digest(greeting[_GREETING.size :], self._mac(b"greeting")):
                self.socket.sendall(bytes(_NONCE_BYTES + _MAC_BYTES))
                raise Refused(f"it says that it is rank {rank}, and {keys_differ()}")
            self._session += secrets.token_bytes(_NONCE_BYTES)
            self.socket.sendall(self._session[-_NONCE_BYTES:] + self._mac(_CALLEE))
            self.rank, self.size = rank, size
        return False

    def _read_head(self) -> bool:
        """Reads toward the caller's first HEAD_BYTES bytes, and raises NeedsTls if the connection must use TLS.

        Returns True if those bytes were already buffered, in which case nothing was read and the socket is still
        readable.
        """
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

    def _check_mac(self, mac: bytes, *parts: bytes | memoryview) -> None:
        if not hmac.compare_digest(mac, self._mac(*parts)):
            raise ValueError("it sent bytes that were not signed with the job's key")

    # ---- Messages

    def sign(self, payload: bytes | memoryview) -> bytes:
        """Returns the header, with the length and the HMAC, that must precede `payload` as the next message."""
        self._messages_sent += 1
        return _HEADER.pack(
            len(payload), self._mac(self._own_role, (self._messages_sent - 1).to_bytes(8, "big"), payload)
        )

    def send(self, payload: bytes | memoryview, seconds: float) -> None:
        with self._send_lock:
            head = self.sign(payload)
            self.socket.settimeout(wait_limit(seconds))
            for part in (head + payload,) if len(payload) < 1 << 16 else (head, payload):
                self.stream.sendall(part)

    def request(self, name: str, body: bytes, seconds: float) -> None:
        self.send(name.encode() + b" " + body, seconds)

    def parse(self, message: bytes) -> tuple[str, bytes]:
        """Returns the name and the body of a request at the callee, after checking that the caller may make it."""
        return requests.parse(self.service, message)

    def may_wait(self, request: str) -> bool:
        """Whether the caller may keep waiting for the reply to `request`: it is still connected and authorized."""
        return not self.closed

    def fill(self, most: int = 1 << 16) -> None:
        """Reads the available bytes into the buffer, for message()."""
        self._append(self.socket.recv(most))

    def _append(self, data: bytes) -> None:
        if not data:
            raise ConnectionResetError("the other end has closed the connection")
        self._buffer += data

    def _checked_length(self, length: int) -> int:
        if length > self.most_bytes:
            raise ValueError(f"it announced a message of {length} bytes, wanted at most {self.most_bytes}")
        return length

    def message(self) -> bytes | None:
        """Returns the next message, or None if it has not been read completely."""
        if len(self._buffer) < _HEADER.size:
            return None
        length, mac = _HEADER.unpack_from(self._buffer)
        if len(self._buffer) < _HEADER.size + self._checked_length(length):
            return None
        del self._buffer[: _HEADER.size]
        payload = self._take(length)
        self._verify_message(mac, payload)
        return payload

    def receive(self, seconds: float) -> bytes:
        """Waits for the next message.

        It may be called again after a TimeoutError, which follows `seconds` of silence.
        """
        self.socket.settimeout(wait_limit(seconds))
        while (found := self.message()) is None:
            self._append(self.stream.recv(1 << 16))
        return found

    def receive_into(self, view: memoryview, seconds: float) -> None:
        """Reads the next message into a view of exactly its length."""
        self.socket.settimeout(wait_limit(seconds))
        while len(self._buffer) < _HEADER.size:
            self.fill(_HEADER.size)
        length, mac = _HEADER.unpack(self._take(_HEADER.size))
        self._read_payload(view, length)
        self._verify_message(mac, view)

    def _read_payload(self, view: memoryview, length: int) -> None:
        if length != len(view):
            raise ValueError(f"it announced a message of {length} bytes, wanted {len(view)}")
        done = min(len(self._buffer), length)
        view[:done] = self._take(done)
        while done < length:
            if not (count := self.stream.recv_into(view[done:])):
                raise ConnectionResetError("the other end has closed the connection")
            done += count

    def _verify_message(self, mac: bytes, payload: bytes | memoryview) -> None:
        self._check_mac(mac, self._peer_role, self._messages_received.to_bytes(8, "big"), payload)
        self._messages_received += 1
