"""A control connection with mutual TLS certificates. Only this module checks a caller's requests against the policy."""

import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NoReturn

from ..security.certificates import identity_in
from ..security.guard import Denial, facts_of
from ..security.key import Key
from . import requests
from .connection import Denied
from .tls_connection import TlsConnection


class SecureConnection(TlsConnection):
    """A TLS connection whose ends authenticate by certificates, and are authorized by the job's access policy.

    peer: the other end's Identity, once TLS has proven it.
    """

    def __init__(self, connected: socket.socket, key: Key, head: bytes = b"") -> None:
        super().__init__(connected, key, head)
        assert key.guard
        self.peer: Any = None
        self._guard = key.guard
        self._revocations = key.guard.credentials.revocations  # Its handshake is checked against these or later ones.

    def record(self, event: str, **facts: Any) -> None:
        self._guard.record(event, **facts_of(self.peer), address=self._address, **facts)

    def record_refusal(self, reason: str, sentence: str) -> None:
        certificate = self._tls.certificate() if self._tls else b""
        self._guard.record_refusal(self.service, self._address, Denial(reason, sentence), certificate)

    # ---- The handshake

    def _shake_hands(self) -> bool:
        if super()._shake_hands():
            self.peer = identity_in(self.stream.certificate())
        return self.peer is not None

    def _check_callee(self) -> None:
        """Raises unless the callee is allowed to be a member of the job, since what it sends may be unpickled."""
        if denial := self._guard.denial(self.peer, ["join"]):
            raise Denied(f"it is no member: {denial.sentence}")
        if suspension := self._guard.suspension(self.peer):
            raise ConnectionError(suspension.sentence)

    def _check_caller(self) -> None:
        self._permit(requests.actions_of(self.service))

    # ---- Permission

    def parse(self, message: bytes) -> tuple[str, bytes]:
        name, body = super().parse(message)
        self.permit(name)
        return name, body

    def permit(self, request: str) -> None:
        """Checks that the caller may make this request now. If not, notifies the caller and raises Denied."""
        self._permit(requests.REQUESTS[self.service][request].actions)

    def check_issuer(self) -> None:
        """Raises ConnectionError, to force a new handshake, if a new revocation list may have revoked the peer's CA.

        This concerns only a CA whose certificate this process lacks, and which only a handshake can therefore check.
        """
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
            self._refuse(*denial)
        if suspension := self._guard.suspension(self.peer):
            self._refuse(*suspension)  # The caller is not told, so that it retries until the file is corrected.

    def _refuse(self, reason: str, sentence: str) -> NoReturn:
        if self.service:
            self.record_refusal("no certificate" if reason == "shared key" else reason, sentence)
        super()._refuse(reason, sentence)


class HttpsConnection(SecureConnection):
    """A minimal HTTPS server connection, which treats a GET of any path as the request "GET" and replies with text."""

    def advance_accept(self) -> bool:
        if not self._accept_tls():
            return False
        self.fill()
        return True

    def message(self) -> bytes | None:
        head, end, _ = self._buffer.partition(b"\r\n\r\n")
        self._checked_length(len(head))
        return self._take(len(head) + len(end)).partition(b" ")[0] if end else None

    def sign(self, payload: bytes | memoryview, status: bytes = b"200 OK") -> bytes:
        kind = b"text/plain; version=0.0.4; charset=utf-8"
        return b"HTTP/1.1 %s\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n" % (status, kind, len(payload))

    def _refusal(self, sentence: bytes) -> bytes:
        return self.sign(sentence, b"403 Forbidden") + sentence
