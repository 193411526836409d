"""The key of a job, by which its processes authenticate each other. See docs/reference/security.md."""

from __future__ import annotations

import functools
import hashlib
import hmac
import os
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from ... import _core
from .generated_secret import is_generated, new_secret
from .user_key import user_secret

if TYPE_CHECKING:
    from .guard import Guard

#: given: by the user, in PYCOLL_SECRET. user: from the user's key file. drawn: by pycoll. local: drawn for a job that
#: met at a loopback address, which stays on its machine. unknown: this process has yet to learn it.
Kind = Literal["given", "user", "drawn", "local", "unknown"]

_SALT = b"pycoll shared key"


@dataclass(eq=False)
class Key:
    """A job's secret, and how its connections are secured.

    Copies of a process's settings share one Key, so that all have the secret once it is learned.

    guard: in a secure job, the holder of the certificates and the policy. All connections then use mutual TLS.
    audience: a label that tells apart listeners that have the same credentials; see derived().
    encrypts: connections that leave the machine use TLS even without a guard.
    parent_secret: the secret of the key from which this one is derived.
    """

    secret: str = field(default="", repr=False)
    kind: Kind = "unknown"
    guard: Guard | None = field(default=None, repr=False)
    audience: str = ""
    encrypts: bool = True
    parent_secret: str = field(default="", repr=False)

    @property
    def is_drawn(self) -> bool:
        """Whether pycoll has generated the key at random.

        Nobody else knows such a key, so join addresses may include it, and the job's user can fetch it on the job's
        machines.
        """
        return self.kind in ("drawn", "local")

    def adopt(self, other: Key) -> None:
        self.secret, self.kind = other.secret, other.kind

    def with_secret_of(self, other: Key) -> Key:
        return replace(self, secret=other.secret, kind=other.kind)

    def shared_key(self) -> bytes:
        """Returns the pre-shared key for TLS.

        It is computed from `parent_secret` if there is one, so that all keys derived from a secret share one slow hash.
        """
        return hmac.digest(_stretch_secret(self.parent_secret or self.secret), self.audience.encode(), "sha256")

    def tls_context(self) -> Any:
        """Returns a _core.TlsContext. Raises TransportError if there is no OpenSSL."""
        if self.guard:
            return self.guard.context
        from .openssl import openssl_version  # A job on one machine does not load it.

        openssl_version()
        return _core.TlsContext.of_key(self.shared_key())

    def derived(self, audience: str) -> Key:
        """Derives a separate key for the listeners that the label `audience` names.

        A random label keeps out processes that have not seen it, such as this user's other jobs.
        """
        secret = "" if self.guard else hmac.new(self.secret.encode(), audience.encode(), "sha256").hexdigest()
        return replace(self, secret=secret, kind="given", audience=audience, parent_secret=self.secret)


@functools.lru_cache(maxsize=16)
def _stretch_secret(secret: str) -> bytes:
    """Derives a 32-byte key from a secret, with scrypt unless pycoll generated the secret.

    A recorded handshake is enough to test guesses offline, so a secret that a person may have chosen needs a slow hash.
    """
    if is_generated(secret):
        return hmac.digest(_SALT, secret.encode(), "sha256")
    return hashlib.scrypt(os.fsencode(secret), salt=_SALT, n=1 << 14, r=8, p=1, dklen=32)


def draw(kind: Kind = "drawn") -> Key:
    return Key(new_secret(), kind)


def user_key() -> Key:
    return Key(user_secret(), "user")


def split_address(address: str) -> tuple[Key | None, str]:
    """Splits "key@host:port" or "host:port" into the key, if any, and the rest."""
    secret, _, rest = address.rpartition("@")
    return Key(secret, "drawn") if secret else None, rest
