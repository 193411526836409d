"""The key that a user's jobs have where no launcher and no variable gives them one: a file, made on first use."""

import os
import time
from contextlib import suppress
from pathlib import Path

from ...base.files import read_text, trimmed
from ...errors import InvalidArgument
from .generated_secret import new_secret

_MOST_BYTES = 4096
_WRITING = 2.0  # seconds in which the process that has made the file is taken to fill it
_trouble = ""  # why the file could not be used the last time


def key_file() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "pycoll", "secret")  # noqa: PTH111


def read_secret() -> str:
    """The file's text. Raises InvalidArgument."""
    path = key_file()
    try:
        _create(path)
    except OSError as error:
        raise InvalidArgument(f"key: {path} cannot be made: {error.strerror}") from None
    with suppress(OSError):  # A copy may have got the umask's mode. A mounted secret cannot be changed.
        if path.stat().st_mode & 0o077 and path.stat().st_uid == os.geteuid():
            path.chmod(0o600)
    until = time.monotonic() + _WRITING
    while not (secret := trimmed(read_text("key", path, limit=_MOST_BYTES))).strip():
        if time.monotonic() > until:
            raise InvalidArgument(f"key: {path} is empty")
        time.sleep(0.02)
    return secret


def user_secret() -> str:
    """The file's text, or a random one if there is none. One machine needs no file, and several get keys_differ()."""
    global _trouble
    try:
        secret, _trouble = read_secret(), ""
    except InvalidArgument as error:
        secret, _trouble = new_secret(), str(error).removeprefix("key: ")
    return secret


def keys_differ() -> str:
    """The end of a sentence about two processes that do not accept each other, with the remedies."""
    cause = f" ({_trouble})" if _trouble else ""
    return (
        f"the keys differ{cause}; copy {key_file()} from one host to all others, or set the same PYCOLL_SECRET on all"
    )


def _create(path: Path) -> None:
    """Of the ranks that share a home folder, exactly one writes the file. Raises OSError."""
    if os.path.lexists(path):
        return
    if not path.is_absolute():
        raise FileNotFoundError(0, "the user has no home folder")
    path.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError), os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(new_secret() + "\n")
