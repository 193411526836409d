"""The manifest of a snapshot: its training run, step and number of ranks, and each file's size and checksum."""

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from ...base.files import read_json
from ...base.formats import check_version, damaged
from ...errors import InvalidArgument
from ...runtime.security.data_keys import WRAP_BYTES, Cipher, Keys

MANIFEST = "manifest.json"
METADATA = ".metadata"  # torch.distributed.checkpoint's table of all tensors
FORMAT = 3
_PLAIN_FORMAT, _ENCRYPTED_FORMAT = 1, 2  # These name no run.


class NewerSnapshot(InvalidArgument):
    """The snapshot was written by a later release. It is not damaged, so no older one may be loaded in its place."""


@dataclass(frozen=True)
class File:
    """The size and checksum of a file."""

    bytes: int
    sha256: str

    @staticmethod
    def at(path: Path) -> File:
        """Returns the size and checksum of the file at `path`. Raises OSError if it cannot be read."""
        with path.open("rb") as stream:
            return File.of(stream)

    @staticmethod
    def of(stream: IO[Any]) -> File:
        """Returns the size and checksum of a stream that is positioned at its start."""
        digest = hashlib.sha256()
        while block := stream.read(1 << 20):
            digest.update(block)
        return File(stream.tell(), digest.hexdigest())


@dataclass(frozen=True)
class Encryption:
    """The additional fields in the manifest of an encrypted snapshot."""

    name: str  # of the snapshot's folder
    key: bytes  # the data key, wrapped
    tag: bytes = b""  # authenticates the name and the rest of the manifest under the data key


@dataclass(frozen=True)
class Manifest:
    """What a snapshot consists of. Sizes and checksums are those of the files as they are stored."""

    step: int
    ranks: int
    files: Mapping[str, File]
    encryption: Encryption | None = None
    run: str = ""  # All snapshots that name none count as one run.

    def text(self) -> str:
        """Returns the manifest as JSON, in which "sha256" is the hash of all other fields."""
        fields = self._authenticated_fields()
        if self.encryption:
            fields |= {"key": self.encryption.key.hex(), "tag": self.encryption.tag.hex()}
        return json.dumps({**fields, "sha256": _checksum(fields)}, indent=1) + "\n"

    def tagged(self, data_key: Cipher) -> Manifest:
        """Returns a copy with an authentication tag: an empty message, encrypted with the content as associated
        data."""
        assert self.encryption
        return replace(self, encryption=replace(self.encryption, tag=data_key.encrypt(b"", self._associated_data())))

    def authenticate(self, path: Path, keys: Keys) -> Cipher | None:
        """Verifies the manifest's authentication tag and returns the data key, or None if the snapshot is unencrypted.

        Raises WrongKey if `keys` do not open the snapshot, and InvalidArgument if the manifest is forged.
        """
        if not self.encryption:
            keys.check_plain(path.parent)
            return None
        data_key = keys.unwrap(path.parent, self.encryption.key)
        if data_key.decrypt(self.encryption.tag, self._associated_data()) != b"":
            raise damaged("Snapshot", path, "it was changed by somebody who does not have the key")
        return data_key

    def _authenticated_fields(self) -> dict[str, Any]:
        files = {name: vars(file) for name, file in sorted(self.files.items())}
        fields = {"format": _PLAIN_FORMAT, "step": self.step, "ranks": self.ranks, "files": files}
        if self.encryption:
            fields |= {"format": _ENCRYPTED_FORMAT, "name": self.encryption.name}
        return {**fields, "format": FORMAT, "run": self.run} if self.run else fields

    def _associated_data(self) -> bytes:
        return f"pycoll manifest {_checksum(self._authenticated_fields())}".encode()

    @staticmethod
    def parse(path: Path) -> Manifest:
        """Reads a manifest without a key, and so without authenticating it.

        Raises NewerSnapshot if a later release wrote the file, and InvalidArgument if it is unreadable or damaged.
        """
        fields = read_json("Snapshot", path)
        if not isinstance(fields, dict):
            raise damaged("Snapshot", path, f"it holds a {type(fields).__name__}, wanted an object")
        # The format is checked first, because a later one may compute its checksum in another way.
        version = fields.get("format", 1)
        try:
            check_version("Snapshot", path, version, FORMAT)
        except InvalidArgument as error:
            raise (NewerSnapshot if _is_integer(version, 1) else InvalidArgument)(str(error)) from None
        for key, least in (("step", 0), ("ranks", 1)):
            if not _is_integer(fields.get(key), least):
                cause = f'"{key}" is {fields.get(key)!r:.40}, wanted a whole number of at least {least}'
                raise damaged("Snapshot", path, cause)
        files = fields.get("files")
        if (
            not isinstance(files, dict)
            or METADATA not in files
            or not all(map(_is_valid_file_entry, files, files.values(), strict=True))
        ):
            cause = f'"files" is not a table of the bytes and sha256 of {METADATA} and the files beside it'
            raise damaged("Snapshot", path, cause)
        run = fields.get("run") if version == FORMAT else ""
        if not isinstance(run, str):
            raise damaged("Snapshot", path, f'"run" is {run!r:.40}, wanted a text')
        if fields.pop("sha256", None) != _checksum(fields):
            raise damaged("Snapshot", path, "its checksum does not match its content")
        files = {name: File(**file) for name, file in files.items()}
        manifest = Manifest(fields["step"], fields["ranks"], files, run=run)
        return _with_encryption(manifest, fields, path) if version == _ENCRYPTED_FORMAT or "key" in fields else manifest


def _with_encryption(manifest: Manifest, fields: Mapping[str, Any], path: Path) -> Manifest:
    for key, form in (("name", r"[\w-]+"), ("key", f"[0-9a-f]{{{2 * WRAP_BYTES}}}"), ("tag", "([0-9a-f]{2})+")):
        if not isinstance(fields.get(key), str) or not re.fullmatch(form, fields[key]):
            raise damaged("Snapshot", path, f'"{key}" is {fields.get(key)!r:.40}, which no encrypted snapshot has')
    encryption = Encryption(fields["name"], bytes.fromhex(fields["key"]), bytes.fromhex(fields["tag"]))
    manifest = replace(manifest, encryption=encryption)
    try:
        stored = path.read_bytes()
    except OSError as error:
        raise InvalidArgument(f"Snapshot: {path} cannot be read: {error.strerror}") from error
    if stored != manifest.text().encode():  # The tag covers only this one of JSON's many spellings.
        raise damaged("Snapshot", path, "its text is not the one that was written")
    return manifest


def _is_integer(got: Any, least: int) -> bool:
    return type(got) is int and got >= least


def _is_valid_file_entry(name: str, fields: Any) -> bool:
    named = name.isprintable() and "/" not in name
    return (
        named and isinstance(fields, dict) and fields.keys() == {"bytes", "sha256"} and _has_valid_size_and_hash(fields)
    )


def _has_valid_size_and_hash(fields: dict[str, Any]) -> bool:
    return _is_integer(fields["bytes"], 0) and fields["bytes"] < 1 << 63 and isinstance(fields["sha256"], str)


def _checksum(fields: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()
