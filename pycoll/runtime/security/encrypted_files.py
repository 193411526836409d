"""Encrypted files: a header with the file's own random data key, wrapped by the user's key, and then the content.

See docs/reference/security.md.
"""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, cast

from ...base.formats import check_version, damaged
from ...errors import InvalidArgument
from .data_keys import WRAP_BYTES, Cipher, Keys, WrongKey
from .encrypted_streams import EncryptedReader, EncryptedWriter

VERSION = 1
_MAGIC = b"pycoll encrypted"
_WRAPPED_KEY_OFFSET = len(_MAGIC) + 1


@contextmanager
def writing(operation: str, path: Path, keys: Keys, kind: str) -> Iterator[IO[bytes]]:
    """Yields a stream whose bytes replace `path` if the block succeeds.

    The file is encrypted with the first of `keys`, unless that is "plain" or no key was given.
    kind: a label for the content; reading() must be given the same.

    Raises OSError, or WrongKey if the file to be replaced is encrypted with a key that is not among `keys`.
    """
    _check_replaceable(operation, path, keys)
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}.draft")
    try:
        with draft.open("xb") as file:
            if keys.writer:
                data_key = Cipher()
                file.write(_MAGIC + bytes([VERSION]) + keys.writer.wrap(data_key))
                writer = EncryptedWriter(file, data_key, kind)
                yield cast(IO[bytes], writer)
                writer.finish()
            else:
                yield file
                file.flush()
                os.fsync(file.fileno())
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


@contextmanager
def reading(operation: str, path: Path, keys: Keys, kind: str) -> Iterator[IO[bytes]]:
    """Yields a stream with the decrypted content of a file that writing() made with the same `kind`.

    Raises OSError, WrongKey if `keys` do not fit the file, or InvalidArgument if it is damaged.
    """
    with path.open("rb") as file:
        if wrapped := _wrapped_key(operation, file):
            yield cast(IO[bytes], EncryptedReader(operation, file, keys.unwrap(path, wrapped), kind))
        else:
            keys.check_plain(path)
            file.seek(0)
            yield file


def rekey_file(operation: str, path: Path, keys: Keys) -> bool:
    """Rewraps the file's data key with the first of `keys`. Returns False if that key wraps it already.

    The wrapped key is replaced by one write within the file's first sector, which a disk performs atomically.
    """
    with path.open("r+b") as file:
        if not (before := _wrapped_key(operation, file)):
            raise InvalidArgument(f"{operation}: {path} is not encrypted, so it has no key to change")
        if (wrapped := keys.rewrap(path, before)) != before:
            os.pwrite(file.fileno(), wrapped, _WRAPPED_KEY_OFFSET)
            os.fsync(file.fileno())
    return wrapped != before


def _wrapped_key(operation: str, file: IO[bytes]) -> bytes | None:
    """Reads the header and returns its wrapped key; None if the file is not encrypted."""
    header = file.read(_WRAPPED_KEY_OFFSET + WRAP_BYTES)
    if not _MAGIC.startswith(header[: len(_MAGIC)]):
        return None
    if len(header) < _WRAPPED_KEY_OFFSET + WRAP_BYTES:
        raise damaged(operation, file.name, f"it is truncated after {len(header)} bytes")
    check_version(operation, file.name, header[len(_MAGIC)], VERSION)
    return header[_WRAPPED_KEY_OFFSET:]


def _check_replaceable(operation: str, path: Path, keys: Keys) -> None:
    """Raises WrongKey if the existing file is encrypted with a key that is not among `keys`.

    A run that was started with a wrong key, or with none, must not destroy data that the right key decrypts.
    """
    try:
        with suppress(FileNotFoundError), path.open("rb") as file:
            if wrapped := _wrapped_key(operation, file):
                keys.unwrap(path, wrapped)
    except WrongKey as error:
        raise WrongKey(f"{error}; it is not replaced") from None
    except InvalidArgument:
        pass
