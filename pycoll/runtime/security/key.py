"""The key of a job, by which its processes tell each other from strangers. See docs/security.md."""

from __future__ import annotations

import hmac
import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from .guard import Guard

#: given: by the user, in PYCOLL_SECRET. drawn: by pycoll. local: drawn for a job that met at a loopback address, which
#: stays on its machine. open: the job has no key. unknown: this process has yet to learn it.
Kind = Literal["given", "drawn", "local", "open", "unknown"]


@dataclass(eq=False)
class Key:
    """Copies of a process's settings share one Key, so that all have it once it is learned.

    guard: of a secure job, whose connections are in TLS. audience: tells apart listeners that have the same guard.
    """

    secret: str = field(default="", repr=False)
    kind: Kind = "unknown"
    guard: Guard | None = field(default=None, repr=False)
    audience: str = ""

    @property
    def is_drawn(self) -> bool:
        """Nobody was told such a key, so addresses carry it, and the job's user gets it on the job's machines."""
        return self.kind in ("drawn", "local")

    def adopt(self, other: Key) -> None:
        self.secret, self.kind = other.secret, other.kind

    def of_listener(self, token: str) -> Key:
        """The token keeps out who has not seen it: other jobs with the same key, and all in a job without one."""
        if self.guard:
            return Key("", "given", self.guard, token)
        return Key(hmac.new(self.secret.encode(), token.encode(), "sha256").hexdigest(), "given")


def draw(kind: Kind = "drawn") -> Key:
    return Key(secrets.token_hex(16), kind)


def split_address(address: str) -> tuple[Key | None, str]:
    """The key and the rest of "key@host:port" or "host:port"."""
    secret, _, rest = address.rpartition("@")
    return Key(secret, "drawn") if secret else None, rest
