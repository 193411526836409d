"""The manifest of a snapshot: its run, its step, its ranks, and what each of its files must be."""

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
    """A later release has written it. It is not damaged, so no older one may take its place."""


@dataclass(frozen=True)
class File:
    """What a file must be."""

    bytes: int
    sha256: str

    @staticmethod
    def at(path: Path) -> File:
        """What is there. Raises OSError."""
        with path.open("rb") as stream:
            return File.of(stream)

    @staticmethod
    def of(stream: IO[Any]) -> File:
        """What a stream has that is at its start."""
        digest = hashlib.sha256()
        while block := stream.read(1 << 20):
            digest.update(block)
        return File(stream.tell(), digest.hexdigest())


@dataclass(frozen=True)
class Encryption:
    """What the manifest of an encrypted snapshot has besides."""

    name: str  # of the snapshot's folder
    key: bytes  # the data key, wrapped
    tag: bytes = b""  # by which the data key vouches for the name and the rest of the manifest


@dataclass(frozen=True)
class Manifest:
    """What a snapshot consists of. Sizes and checksums are those of the files as they are stored."""

    step: int
    ranks: int
    files: Mapping[str, File]
    encryption: Encryption | None = None
    run: str = ""  # All snapshots that name none count as one run.

    def text(self) -> str:
        """JSON; "sha256" is the hash of all the rest."""
        about = self._content()
        if self.encryption:
            about |= {"key": self.encryption.key.hex(), "tag": self.encryption.tag.hex()}
        return json.dumps({**about, "sha256": _seal(about)}, indent=1) + "\n"

    def tagged(self, data_key: Cipher) -> Manifest:
        """With the tag of its content: an empty message, whose context that content is."""
        assert self.encryption
        return replace(self, encryption=replace(self.encryption, tag=data_key.encrypt(b"", self._context())))

    def authenticate(self, path: Path, keys: Keys) -> Cipher | None:
        """The data key; None if the snapshot is plain. Raises WrongKey, or InvalidArgument for a forgery."""
        if not self.encryption:
            keys.check_plain(path.parent)
            return None
        data_key = keys.unwrap(path.parent, self.encryption.key)
        if data_key.decrypt(self.encryption.tag, self._context()) != b"":
            raise damaged("Snapshot", path, "it was changed by somebody who does not have the key")
        return data_key

    def _content(self) -> dict[str, Any]:
        files = {name: vars(file) for name, file in sorted(self.files.items())}
        about = {"format": _PLAIN_FORMAT, "step": self.step, "ranks": self.ranks, "files": files}
        if self.encryption:
            about |= {"format": _ENCRYPTED_FORMAT, "name": self.encryption.name}
        return {**about, "format": FORMAT, "run": self.run} if self.run else about

    def _context(self) -> bytes:
        return f"pycoll manifest {_seal(self._content())}".encode()

    @staticmethod
    def parse(path: Path) -> Manifest:
        """Needs no key, and authenticates nothing. Raises NewerSnapshot, or InvalidArgument that says what else is
        wrong with the file."""
        about = read_json("Snapshot", path)
        if not isinstance(about, dict):
            raise damaged("Snapshot", path, f"it holds a {type(about).__name__}, wanted an object")
        # The format comes first, because a later one may be sealed in another way.
        version = about.get("format", 1)
        try:
            check_version("Snapshot", path, version, FORMAT)
        except InvalidArgument as error:
            raise (NewerSnapshot if _is_whole(version, 1) else InvalidArgument)(str(error)) from None
        for key, least in (("step", 0), ("ranks", 1)):
            if not _is_whole(about.get(key), least):
                cause = f'"{key}" is {about.get(key)!r:.40}, wanted a whole number of at least {least}'
                raise damaged("Snapshot", path, cause)
        files = about.get("files")
        if (
            not isinstance(files, dict)
            or METADATA not in files
            or not all(map(_is_file, files, files.values(), strict=True))
        ):
            cause = f'"files" is not a table of the bytes and sha256 of {METADATA} and the files beside it'
            raise damaged("Snapshot", path, cause)
        run = about.get("run") if version == FORMAT else ""
        if not isinstance(run, str):
            raise damaged("Snapshot", path, f'"run" is {run!r:.40}, wanted a text')
        if about.pop("sha256", None) != _seal(about):
            raise damaged("Snapshot", path, "its checksum does not match its content")
        files = {name: File(**file) for name, file in files.items()}
        manifest = Manifest(about["step"], about["ranks"], files, run=run)
        return _with_encryption(manifest, about, path) if version == _ENCRYPTED_FORMAT or "key" in about else manifest


def _with_encryption(manifest: Manifest, about: Mapping[str, Any], path: Path) -> Manifest:
    for key, form in (("name", r"[\w-]+"), ("key", f"[0-9a-f]{{{2 * WRAP_BYTES}}}"), ("tag", "([0-9a-f]{2})+")):
        if not isinstance(about.get(key), str) or not re.fullmatch(form, about[key]):
            raise damaged("Snapshot", path, f'"{key}" is {about.get(key)!r:.40}, which no encrypted snapshot has')
    encryption = Encryption(about["name"], bytes.fromhex(about["key"]), bytes.fromhex(about["tag"]))
    manifest = replace(manifest, encryption=encryption)
    try:
        stored = path.read_bytes()
    except OSError as error:
        raise InvalidArgument(f"Snapshot: {path} cannot be read: {error.strerror}") from error
    if stored != manifest.text().encode():  # JSON has many ways to write the same, and the tag covers none but this.
        raise damaged("Snapshot", path, "its text is not the one that was written")
    return manifest


def _is_whole(got: Any, least: int) -> bool:
    return type(got) is int and got >= least


def _is_file(name: str, about: Any) -> bool:
    named = name.isprintable() and "/" not in name
    return named and isinstance(about, dict) and about.keys() == {"bytes", "sha256"} and _has_types(about)


def _has_types(about: dict[str, Any]) -> bool:
    return _is_whole(about["bytes"], 0) and about["bytes"] < 1 << 63 and isinstance(about["sha256"], str)


def _seal(about: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(about, sort_keys=True).encode()).hexdigest()
