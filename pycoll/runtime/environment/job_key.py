"""The job's key as the environment gives it, and whether the job is secure. See docs/reference/security.md."""

import functools
import os

from _pycoll_startup.state import allows_plaintext, secured_by

from ...base.files import trimmed
from ...base.logger import log
from ...errors import InvalidArgument
from ..security.key import Key, split_address, user_key
from . import variables

GENERATE_SECRET = "export PYCOLL_SECRET=$(openssl rand -hex 16)"
_SHORTEST_SECRET = 16  # characters


def is_short(secret: str) -> bool:
    return 0 < len(trimmed(secret)) < _SHORTEST_SECRET


@functools.cache
def warn_of_short_secret(secret: str, source: str = "PYCOLL_SECRET") -> None:
    """Warns once if the secret is short, since an attacker with a handshake or a certificate can guess it offline."""
    if is_short(secret):
        log.warning(
            "%s is too short (under %d characters), and whoever guesses it can join the job and run code in it; "
            "generate one for all ranks with `%s`",
            source,
            _SHORTEST_SECRET,
            GENERATE_SECRET,
        )


def is_secure() -> bool:
    """Whether the job is secure, that is, uses TLS with certificates: PYCOLL_SECURE is on, or PYCOLL_IDENTITY is set.

    Raises InvalidArgument if PYCOLL_SECURE is invalid, or is off although PYCOLL_IDENTITY is set.
    """
    if variables.flag("PYCOLL_SECURE") is False and secured_by():
        raise InvalidArgument("init: PYCOLL_SECURE is off and PYCOLL_IDENTITY is set, wanted one of the two")
    return bool(secured_by())


def clear_key(*, joins: bool) -> Key:
    encrypts = not allows_plaintext()
    if secret := os.environ.get("PYCOLL_SECRET", ""):
        return Key(trimmed(secret), "given", encrypts=encrypts)
    drawn = "" if joins else os.environ.get("PYCOLL_RUN_KEY", "")  # The job to be joined may be another launcher's.
    return Key(drawn, "drawn" if drawn else "unknown", encrypts=encrypts)


def job_key() -> Key:
    """Returns the job's key from the environment. In a secure job, its `guard` holds the certificates and the policy.

    Raises InvalidArgument for invalid security settings or files, and TransportError if a secure job finds no OpenSSL.
    """
    join = variables.items("PYCOLL_JOIN")
    key = clear_key(joins=bool(join))
    if not is_secure():
        for name in ("PYCOLL_AUDIT", "PYCOLL_POLICY"):
            if variables.text(name):
                raise InvalidArgument(f"init: {name} is set in a job that is not secure, wanted PYCOLL_SECURE=1 too")
        return key
    if folder := variables.path("PYCOLL_IDENTITY"):
        key = Key("", "given")
    elif key.kind == "unknown":
        key = next(filter(None, (split_address(address)[0] for address in join)), None) or user_key()
    from ..security.rank_guard import Sources, guard_of_rank  # It imports cryptography.

    files = variables.path("PYCOLL_POLICY"), variables.path("PYCOLL_AUDIT")
    secret = "" if folder else os.environ.get("PYCOLL_SECRET") or key.secret  # Authority.of_secret needs it untrimmed.
    key.guard = guard_of_rank(Sources(secret, folder, *files, is_drawn=key.is_drawn, joins=bool(join)))
    return key
