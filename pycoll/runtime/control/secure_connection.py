"""A control connection in TLS 1.3. This is the one place that asks the guard whether a caller may make a request.

    caller  a prefix in clear, if it names a listener or wants the rendezvous; then TLS, with a certificate
    caller  rank, size, and the hash of the name of the listener that it means
    callee  an empty message

A message is its length and its payload. If the length's highest bit is set, the payload says why the caller is refused.
"""

from __future__ import annotations

import hashlib
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from ...base.arguments import wait_limit
from ..security.certificates import identity_in
from ..security.guard import Denial, facts_of
from ..security.key import Key
from ..security.user_key import keys_differ
from . import requests
from .connection import HEAD_BYTES, IS_SECURE, Connection, Denied, is_prefix, is_rank, is_tls, will_encrypt
from .tls_stream import TlsFailed, TlsStream

_INTRODUCTION = struct.Struct("!II32s")
_LENGTH = struct.Struct("!I")
_REFUSAL = 1 << 31
_READ = 1 << 16  # bytes at a time


class SecureConnection(Connection):
    """peer: the other end's Identity, once TLS has proven it."""

    def __init__(self, connected: socket.socket, key: Key, head: bytes = b"") -> None:
        super().__init__(connected, key, head)
        assert key.guard
        self.peer: Any = None
        self._guard, self._audience = key.guard, hashlib.sha256(key.audience.encode()).digest()
        self._tls: TlsStream | None = None
        self._address = ""  # the caller's, at the callee
        self._revocations = key.guard.credentials.revocations  # Its handshake is checked against these or later ones.

    @property
    def stream(self) -> Any:
        return self._tls

    def close(self) -> None:
        with self._sending:
            if self._tls:
                self._tls.detach()
            self.socket.close()

    def record(self, event: str, **facts: Any) -> None:
        self._guard.record(event, **facts_of(self.peer), address=self._address, **facts)

    def record_refusal(self, reason: str, sentence: str) -> None:
        certificate = self._tls.certificate() if self._tls else b""
        self._guard.record_refusal(self.service, self._address, Denial(reason, sentence), certificate)

    # ---- The handshake

    def greet(self, rank: int, size: int) -> None:
        self._introduction = _INTRODUCTION.pack(rank, size, self._audience)
        self._tls = TlsStream(self.socket, self._guard.context, "caller")
        self._shake_hands()

    def hear_callee(self) -> bool:
        """Only members are believed, since what they send may be a pickle."""
        if self.peer is None:
            if not self._shake_hands():
                return False
            callee = identity_in(self.stream.certificate())
            if denial := self._guard.denial(callee, ["join"]):
                raise Denied(f"it is no member: {denial.sentence}")
            if suspension := self._guard.suspension(callee):
                raise ConnectionError(suspension.sentence)
            with suppress(BrokenPipeError, ConnectionResetError):  # Its alert says why, and is still there to be read.
                self.stream.sendall(self._introduction)
        self.fill()
        return self.message() is not None

    @property
    def is_greeted(self) -> bool:
        return self._tls is not None

    def hear_caller(self) -> bool:
        if not self._hear_certificate():
            return False
        self.fill()
        if len(self._buffer) < _INTRODUCTION.size:
            return False
        self.rank, self.size, audience = _INTRODUCTION.unpack(self._take(_INTRODUCTION.size))
        if audience != self._audience:
            raise ValueError("it means another listener")
        self._permit(requests.actions_of(self.service))
        self.stream.sendall(self.sign(b""))
        return True

    def _hear_certificate(self) -> bool:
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
                self._refuse(Denial("clear", "it does not encrypt; PYCOLL_SECURE must be the same on all ranks"))
            self._tls = TlsStream(self.socket, self._guard.context, "callee", head * is_tls(head))
        return self.peer is not None or self._shake_hands()

    def _shake_hands(self) -> bool:
        with self._failures():
            if self.stream.shake_hands():
                self.peer = identity_in(self.stream.certificate())
        return self.peer is not None

    # ---- Permission

    def parse(self, message: bytes) -> tuple[str, bytes]:
        name, body = super().parse(message)
        self.permit(name)
        return name, body

    def permit(self, request: str) -> None:
        """At the callee. Raises Denied, and tells the caller, unless it may make that request now."""
        self._permit(requests.REQUESTS[self.service][request].actions)

    def check_issuer(self) -> None:
        """Raises ConnectionError if only a new handshake can tell whether the peer's CA has been revoked since."""
        current = self._guard.credentials.revocations
        if current.may_revoke_issuer(self.peer.certificate.issuer, self._revocations):
            raise ConnectionError("its CA must be checked against a new revocation list")
        self._revocations = current

    def may_wait(self, request: str) -> bool:
        try:
            self.permit(request)
        except Denied:
            with suppress(OSError):  # The server's thread then drops it.
                self.socket.shutdown(socket.SHUT_RDWR)
            return False
        return not self.closed

    def _permit(self, actions: Sequence[str]) -> None:
        if denial := self._guard.denial(self.peer, actions):
            with suppress(OSError):
                self.stream.send(self._refusal(denial.sentence.encode()))
            self._refuse(denial)
        if suspension := self._guard.suspension(self.peer):
            self._refuse(suspension)  # The caller is not told, so that it retries until the file is corrected.

    def _refusal(self, sentence: bytes) -> bytes:
        return _LENGTH.pack(_REFUSAL | len(sentence)) + sentence

    def _refuse(self, denial: Denial) -> NoReturn:
        if self.service:
            self.record_refusal(*denial)
        # Damaged bytes say nothing about the next attempt.
        raise (ConnectionError if denial.reason == "protocol" else Denied)(denial.sentence) from None

    @contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except TlsFailed as failure:
            has_other_key = failure.reason == "foreign" and not self._guard.folder
            self._refuse(Denial(failure.reason, keys_differ() if has_other_key else str(failure)))

    # ---- Messages

    def sign(self, payload: bytes | memoryview) -> bytes:
        return _LENGTH.pack(len(payload))

    def fill(self, most: int = _READ) -> None:
        """All that has come, since a selector does not see what TLS holds. It does not wait."""
        view, before = memoryview(bytearray(_READ)), len(self._buffer)
        with self._failures():
            while count := self.stream.read_into(view):
                self._buffer += view[:count]
                if count < _READ or len(self._buffer) > 2 * (self.most_bytes + _READ):
                    return
        if count == 0 and len(self._buffer) == before:
            self._append(b"")

    def message(self) -> bytes | None:
        if len(self._buffer) < _LENGTH.size:
            return None
        (word,) = _LENGTH.unpack_from(self._buffer)
        length = self._checked(word & ~_REFUSAL)
        if len(self._buffer) < _LENGTH.size + length:
            return None
        del self._buffer[: _LENGTH.size]
        if word & _REFUSAL:
            raise Denied(self._take(length).decode(errors="replace"))
        return self._take(length)

    def next_length(self, seconds: float) -> int:
        """Waits for the next message, and returns its length without consuming it."""
        self.socket.settimeout(wait_limit(seconds))
        while len(self._buffer) < _LENGTH.size:
            self._append(self.stream.recv(_LENGTH.size))
        if _LENGTH.unpack_from(self._buffer)[0] & _REFUSAL:
            self.receive(seconds)
        return _LENGTH.unpack_from(self._buffer)[0]

    def receive_into(self, view: memoryview, seconds: float) -> None:
        self.next_length(seconds)
        self._read_payload(view, *_LENGTH.unpack(self._take(_LENGTH.size)))


class HttpsConnection(SecureConnection):
    """Takes HTTP's GET for any path as the request "GET", and answers with text."""

    def hear_caller(self) -> bool:
        if not self._hear_certificate():
            return False
        self.fill()
        return True

    def message(self) -> bytes | None:
        head, end, _ = self._buffer.partition(b"\r\n\r\n")
        self._checked(len(head))
        return self._take(len(head) + len(end)).partition(b" ")[0] if end else None

    def sign(self, payload: bytes | memoryview, status: bytes = b"200 OK") -> bytes:
        kind = b"text/plain; version=0.0.4; charset=utf-8"
        return b"HTTP/1.1 %s\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n" % (status, kind, len(payload))

    def _refusal(self, sentence: bytes) -> bytes:
        return self.sign(sentence, b"403 Forbidden") + sentence
