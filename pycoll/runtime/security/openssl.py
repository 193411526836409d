"""Loads the OpenSSL that the core uses."""

import _ssl

from ... import _core


def openssl_version() -> str:
    """Loads OpenSSL for the core, and returns its version. Raises TransportError if there is none.

    It prefers the library of Python's ssl module, if that is a shared one, to the system's.
    """
    return _core.openssl_version(getattr(_ssl, "__file__", ""))
