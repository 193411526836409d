"""A control connection in TLS 1.3, whose ends prove that they have the same key.

The caller (which connects) and the callee (which accepts) send in turn:

    caller  a plaintext prefix, if it selects a listener behind a shared port or the rendezvous; then TLS starts
    caller  its rank, the world size, and the hash of the intended listener's label (Key.audience)
    callee  an empty message

A message is its length and its payload. If the length's highest bit is set, the payload says why the caller is refused.
"""

import hashlib
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from ...base.arguments import wait_limit
from ..security.key import Key
from ..security.user_key import keys_differ
from .connection import HEAD_BYTES, IS_SECURE, Connection, Denied, is_prefix, is_rank, is_tls, will_encrypt
from .tls_stream import TlsFailed, TlsStream

_INTRODUCTION = struct.Struct("!II32s")
_LENGTH = struct.Struct("!I")
_REFUSAL_BIT = 1 << 31
_READ_BYTES = 1 << 16  # bytes at a time


class NeedsCertificate(Denied):
    """Raised when the other end belongs to a secure job, which requires certificates, and this end does not."""


class TlsConnection(Connection):
    def __init__(self, connected: socket.socket, key: Key, head: bytes = b"") -> None:
        super().__init__(connected, key, head)
        self._audience_hash = hashlib.sha256(key.audience.encode()).digest()
        self._tls: TlsStream | None = None
        self._is_established = False  # TLS's handshake has ended.
        self._address = ""  # the caller's, at the callee

    @property
    def stream(self) -> Any:
        return self._tls

    def close(self) -> None:
        with self._send_lock:
            if self._tls:
                self._tls.detach()
            self.socket.close()

    # ---- The handshake

    def greet(self, rank: int, size: int) -> None:
        self._introduction = _INTRODUCTION.pack(rank, size, self._audience_hash)
        self._tls = TlsStream(self.socket, self.key.tls_context(), "caller")
        self._shake_hands()

    def advance_connect(self) -> bool:
        if not self._is_established:
            if not self._shake_hands():
                return False
            self._check_callee()
            # The peer's TLS alert gives the reason, and can still be read.
            with suppress(BrokenPipeError, ConnectionResetError):
                self.stream.sendall(self._introduction)
        self.fill()
        return self.message() is not None

    @property
    def is_greeted(self) -> bool:
        return self._tls is not None

    def advance_accept(self) -> bool:
        if not self._accept_tls():
            return False
        self.fill()
        if len(self._buffer) < _INTRODUCTION.size:
            return False
        self.rank, self.size, audience = _INTRODUCTION.unpack(self._take(_INTRODUCTION.size))
        if audience != self._audience_hash:
            raise ValueError("it means another listener")
        self._check_caller()
        self.stream.sendall(self.sign(b""))
        return True

    def _check_callee(self) -> None:
        """A hook for subclasses, which raise OSError to reject the callee after the TLS handshake."""

    def _check_caller(self) -> None:
        """A hook for subclasses, which raise OSError to reject the caller after the TLS handshake."""

    def _accept_tls(self) -> bool:
        if self._tls is None:
            self._address = self.socket.getpeername()[0].removeprefix("::ffff:")
            if len(self._buffer) < HEAD_BYTES:
                self._append(self.socket.recv(HEAD_BYTES - len(self._buffer)))
            if len(self._buffer) < HEAD_BYTES:
                return False
            head = self._take(HEAD_BYTES)
            self.claims_rank = is_rank(head)
            if not (is_tls(head) or is_prefix(head)):
                self.socket.sendall(IS_SECURE)
                if will_encrypt(head):
                    raise ConnectionError("it will call again in TLS")
                self._refuse("clear", "it does not encrypt; PYCOLL_SECURE must be the same on all ranks")
            self._tls = TlsStream(self.socket, self.key.tls_context(), "callee", head * is_tls(head))
        return self._is_established or self._shake_hands()

    def _shake_hands(self) -> bool:
        with self._translating_tls_errors():
            self._is_established = self.stream.shake_hands()
        return self._is_established

    def _refusal(self, sentence: bytes) -> bytes:
        return _LENGTH.pack(_REFUSAL_BIT | len(sentence)) + sentence

    def _refuse(self, reason: str, sentence: str) -> NoReturn:
        # Damaged bytes say nothing about the next attempt, and a port scanner wants a certificate too.
        if reason == "protocol" or (reason == "certificates" and self.service and not self.claims_rank):
            raise ConnectionError(sentence) from None
        raise (NeedsCertificate if reason == "certificates" else Denied)(sentence) from None

    @contextmanager
    def _translating_tls_errors(self) -> Iterator[None]:
        try:
            yield
        except TlsFailed as failure:
            has_other_key = failure.reason == "foreign" and not (self.key.guard and self.key.guard.folder)
            self._refuse(failure.reason, keys_differ() if has_other_key else str(failure))

    # ---- Messages

    def sign(self, payload: bytes | memoryview) -> bytes:
        return _LENGTH.pack(len(payload))

    def fill(self, most: int = _READ_BYTES) -> None:
        """Reads all available bytes without blocking, since a selector does not see what TLS has buffered."""
        view, before = memoryview(bytearray(_READ_BYTES)), len(self._buffer)
        with self._translating_tls_errors():
            while count := self.stream.read_into(view):
                self._buffer += view[:count]
                if count < _READ_BYTES or len(self._buffer) > 2 * (self.most_bytes + _READ_BYTES):
                    return
        if count == 0 and len(self._buffer) == before:
            self._append(b"")

    def message(self) -> bytes | None:
        if len(self._buffer) < _LENGTH.size:
            return None
        (word,) = _LENGTH.unpack_from(self._buffer)
        length = self._checked_length(word & ~_REFUSAL_BIT)
        if len(self._buffer) < _LENGTH.size + length:
            return None
        del self._buffer[: _LENGTH.size]
        if word & _REFUSAL_BIT:
            raise Denied(self._take(length).decode(errors="replace"))
        return self._take(length)

    def next_length(self, seconds: float) -> int:
        """Waits for the next message, and returns its length without consuming it."""
        self.socket.settimeout(wait_limit(seconds))
        while len(self._buffer) < _LENGTH.size:
            self._append(self.stream.recv(_LENGTH.size))
        if _LENGTH.unpack_from(self._buffer)[0] & _REFUSAL_BIT:
            self.receive(seconds)
        return _LENGTH.unpack_from(self._buffer)[0]

    def receive_into(self, view: memoryview, seconds: float) -> None:
        self.next_length(seconds)
        self._read_payload(view, *_LENGTH.unpack(self._take(_LENGTH.size)))
