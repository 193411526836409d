"""The per-user key file, created on first use, for jobs that get no key from a launcher or the environment."""

import os
import time
from contextlib import suppress
from pathlib import Path

from ...base.files import read_text, trimmed
from ...errors import InvalidArgument
from .generated_secret import new_secret

_MOST_BYTES = 4096
_WRITE_SECONDS = 2.0  # that the process which has created the file gets to fill it
_last_error = ""  # why the file could not be used the last time


def key_file() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "pycoll", "secret")  # noqa: PTH111


def read_secret() -> str:
    """Returns the secret in the per-user key file, which it creates if needed.

    Raises InvalidArgument if the file cannot be created or read, or is empty.
    """
    path = key_file()
    try:
        _create(path)
    except OSError as error:
        raise InvalidArgument(f"key: {path} cannot be made: {error.strerror}") from None
    with suppress(OSError):  # A copy may have got the umask's mode. A mounted secret cannot be changed.
        if path.stat().st_mode & 0o077 and path.stat().st_uid == os.geteuid():
            path.chmod(0o600)
    until = time.monotonic() + _WRITE_SECONDS
    while not (secret := trimmed(read_text("key", path, limit=_MOST_BYTES))).strip():
        if time.monotonic() > until:
            raise InvalidArgument(f"key: {path} is empty")
        time.sleep(0.02)
    return secret


def user_secret() -> str:
    """Returns the secret in the per-user key file, or a random secret if the file is unusable.

    A job on one machine works with the random secret. A job on several machines then fails with the message of
    keys_differ(), which names the file's problem.
    """
    global _last_error
    try:
        secret, _last_error = read_secret(), ""
    except InvalidArgument as error:
        secret, _last_error = new_secret(), str(error).removeprefix("key: ")
    return secret


def keys_differ() -> str:
    """Returns the part of an error message that says that two processes have different keys, and how to fix that."""
    cause = f" ({_last_error})" if _last_error else ""
    return (
        f"the keys differ{cause}; copy {key_file()} from one host to all others, or set the same PYCOLL_SECRET on all"
    )


def _create(path: Path) -> None:
    """Creates the key file unless it exists. Raises OSError.

    Among ranks that share a home folder, exactly one writes it.
    """
    if os.path.lexists(path):
        return
    if not path.is_absolute():
        raise FileNotFoundError(0, "the user has no home folder")
    path.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError), os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(new_secret() + "\n")
