"""Chooses the class of a control connection: plaintext, TLS with a pre-shared key, or TLS with certificates.

A secure job (one with certificates, whose Key has a `guard`) never uses plaintext.
"""

import socket

from ..security.key import Key
from .connection import Connection
from .tls_connection import TlsConnection


def connection_over(
    connected: socket.socket, key: Key, service: str = "", head: bytes = b"", *, uses_tls: bool = False
) -> Connection:
    """Wraps a connected socket in the connection class that the key requires.

    service: the listener's service in requests.REQUESTS; "" at the end that connects.
    head: the bytes already read from the socket.
    uses_tls: use TLS with a pre-shared key if the key has no certificates (`key.guard`).
    """
    kind = TlsConnection if uses_tls else Connection
    if key.guard:
        from .secure_connection import HttpsConnection, SecureConnection  # These import cryptography.

        kind = HttpsConnection if service == "metrics" else SecureConnection
    connection = kind(connected, key, head)
    connection.service = service
    return connection
