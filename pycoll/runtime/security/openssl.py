"""Loads the OpenSSL that the core uses."""

import _ssl

from ... import _core


def openssl_version() -> str:
    """Loads Python's own library, if that is a shared one, or the system's. Raises TransportError if there is none."""
    return _core.openssl_version(getattr(_ssl, "__file__", ""))
