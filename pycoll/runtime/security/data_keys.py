"""The keys that `encrypt=` takes, and the random data keys that encrypt files and are stored encrypted ("wrapped").

See docs/reference/security.md.
"""

import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from ...base.files import decode
from ...base.formats import damaged
from ...errors import InvalidArgument

KEY_BYTES = 32
OVERHEAD = 56  # bytes of a message's salt and commitment
TAG_BYTES = 16  # for each chunk of a message
CHUNK = 16 << 10
_ID_BYTES = 8
WRAP_BYTES = _ID_BYTES + OVERHEAD + KEY_BYTES + TAG_BYTES
PLAIN = "plain"  # in a list of keys, it stands for no encryption
_WRAP_CONTEXT = b"pycoll data key"

KeySource = str | os.PathLike[str] | bytes
Encrypt = KeySource | Sequence[KeySource] | None


class WrongKey(InvalidArgument):
    """Raised when none of the given keys decrypts a file.

    The file is not damaged, so callers must not fall back to an older file.
    """


class Cipher:
    """A key for Cobblestone-256, the chunked encryption of c2sp.org that `cryptography` implements."""

    def __init__(self, secret: bytes | None = None) -> None:
        self._secret = secrets.token_bytes(KEY_BYTES) if secret is None else secret

    def __reduce__(self) -> NoReturn:
        raise TypeError("a key of encrypt= cannot be pickled")

    @property
    def id(self) -> bytes:
        """A public identifier of the key, for files and messages, which reveals nothing about the key."""
        from cryptography.hazmat.primitives.hashes import SHA512
        from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

        return HKDFExpand(SHA512(), _ID_BYTES, b"pycoll key id").derive(self._secret)

    def encryptor(self, context: bytes) -> Any:
        """Returns an encryptor for one message, which can be decrypted only with the same context."""
        from cryptography.cobblestone import Cobblestone256Encryptor

        return Cobblestone256Encryptor(self._secret, context)

    def encrypt(self, message: bytes, context: bytes) -> bytes:
        encryptor = self.encryptor(context)
        return encryptor.update(message) + encryptor.finalize()

    def decrypt(self, encrypted: bytes, context: bytes) -> bytes | None:
        """Returns the plaintext, or None if the bytes were altered, or encrypted with another key or context."""
        from cryptography.cobblestone import Cobblestone256Decryptor
        from cryptography.exceptions import InvalidTag

        decryptor = Cobblestone256Decryptor(self._secret, context)
        try:
            return decryptor.update(encrypted) + decryptor.finalize()
        except InvalidTag:
            return None

    def wrap(self, data_key: Cipher) -> bytes:
        """Encrypts `data_key` with this key, and returns this key's id followed by the ciphertext.

        The result has WRAP_BYTES bytes, and is safe to store and send.
        """
        return self.id + self.encrypt(data_key._secret, _WRAP_CONTEXT)


class Keys:
    """The keys that were passed as `encrypt=`. The first one encrypts, and any of them may decrypt.

    Raises InvalidArgument for a value that is not a key. Error messages never show a value that might be a key.
    """

    def __init__(self, operation: str, encrypt: Encrypt = None) -> None:
        given = [PLAIN] if encrypt is None or encrypt is False else encrypt
        sources = given if isinstance(given, (list, tuple)) else [given]
        if not sources:
            raise InvalidArgument(f"{operation}: encrypt is an empty list, wanted at least one key")
        self._operation = operation
        self._keys = [_key_of(operation, source) for source in sources]
        # A key file has no checksum, so damage to it shows as a wrong key.
        self._files = [os.fspath(each) for each in sources if isinstance(each, (str, os.PathLike)) and each != PLAIN]
        self.writer = self._keys[0]  # None writes plain files

    def __str__(self) -> str:
        return ", ".join(f"key {key.id.hex()}" if key else PLAIN for key in self._keys)

    def check_plain(self, source: object) -> None:
        """Raises WrongKey unless the keys allow reading unencrypted files.

        Anyone who can write to a file's location could have forged an unencrypted one.
        """
        if None not in self._keys:
            raise WrongKey(
                f"{self._operation}: {source} is not encrypted, wanted it encrypted with {self}; if you trust it, "
                f'load it once with encrypt=[key, "{PLAIN}"]'
            )

    def unwrap(self, source: object, wrapped: bytes) -> Cipher:
        """Decrypts a data key that Cipher.wrap() has encrypted, and returns it. source: its file, for error messages.

        Raises WrongKey if none of the keys fits, and InvalidArgument if `wrapped` is damaged.
        """
        named, keys = wrapped[:_ID_BYTES], [key for key in self._keys if key]
        for key in keys:
            secret = key.decrypt(wrapped[_ID_BYTES:], _WRAP_CONTEXT)
            if secret and key.id == named:
                return Cipher(secret)
            if secret or key.id == named:
                raise damaged(self._operation, source, "its wrapped data key was changed")
        got = f"the key is wrong: got {self}" if keys else "no key was given: pass its file as encrypt="
        got += f", read from {', '.join(self._files)}" if self._files else ""
        raise WrongKey(f"{self._operation}: {source} is encrypted with key {named.hex()}, and {got}")

    def rewrap(self, source: object, wrapped: bytes) -> bytes:
        """Returns the data key in `wrapped` re-encrypted with the first key, or `wrapped` if it already is."""
        assert self.writer
        data_key = self.unwrap(source, wrapped)
        return wrapped if wrapped.startswith(self.writer.id) else self.writer.wrap(data_key)


def write_key_file(path: Path) -> Cipher:
    """Creates and returns a new key, in a file that only its owner can read.

    Raises OSError, also if the file exists.
    """
    secret = secrets.token_bytes(KEY_BYTES)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as stream:
        stream.write(secret.hex() + "\n")
        stream.flush()
        os.fsync(stream.fileno())
    return Cipher(secret)


def _key_of(operation: str, source: object) -> Cipher | None:
    wanted = f"the path of a key file (`pycoll keys data FILE` makes one), {KEY_BYTES} random bytes, or a list of these"
    if isinstance(source, (bytes, bytearray)):
        if len(source) != KEY_BYTES:
            raise InvalidArgument(f"{operation}: encrypt has {len(source)} bytes, wanted {wanted}")
        return Cipher(bytes(source))
    if not isinstance(source, (str, os.PathLike)):
        raise InvalidArgument(f"{operation}: encrypt is of type {type(source).__name__}, wanted {wanted}")
    if source == PLAIN:
        return None
    path = Path(source)
    try:
        with path.open("rb") as stream:
            content = stream.read(1024)
    except (OSError, ValueError) as error:
        if isinstance(source, str) and _may_be_secret(source):
            raise InvalidArgument(f"{operation}: encrypt is a string that names no file, wanted {wanted}") from None
        cause = getattr(error, "strerror", error)
        raise InvalidArgument(f"{operation}: the key file {path} cannot be read: {cause}") from None
    with suppress(UnicodeDecodeError):  # random bytes may begin like UTF-16
        if digits := re.fullmatch(r"\s*([0-9a-fA-F]{64})\s*", decode(content)):
            return Cipher(bytes.fromhex(digits[1]))
    if len(content) == KEY_BYTES and not content.isascii():
        return Cipher(content)
    raise InvalidArgument(
        f"{operation}: {path} is not a key file, wanted 64 hexadecimal digits or 32 random bytes in it"
    )


def _may_be_secret(text: str) -> bool:
    """Whether a text could be a key or a passphrase that was given in place of a path."""
    path = Path(text)
    in_a_folder = len(path.parent.name) > 0 and os.path.lexists(path.parent)
    return not (path.suffix == ".key" or in_a_folder or os.path.lexists(path))
