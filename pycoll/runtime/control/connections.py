"""Chooses the kind of a control connection. A key with a guard has none in clear."""

import socket

from ..security.key import Key
from .connection import Connection
from .tls_connection import TlsConnection


def connection_over(
    connected: socket.socket, key: Key, service: str = "", head: bytes = b"", *, uses_tls: bool = False
) -> Connection:
    """service: at the callee. head: what has been read from the socket already. uses_tls: also without a guard."""
    kind = TlsConnection if uses_tls else Connection
    if key.guard:
        from .secure_connection import HttpsConnection, SecureConnection  # These import cryptography.

        kind = HttpsConnection if service == "metrics" else SecureConnection
    connection = kind(connected, key, head)
    connection.service = service
    return connection
