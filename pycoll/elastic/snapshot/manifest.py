"""The manifest of a snapshot: its step, its ranks, and what each of its files must be."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ...errors import InvalidArgument
from ...files import read_json
from ...formats import check_version, damaged

MANIFEST = "manifest.json"
METADATA = ".metadata"  # torch.distributed.checkpoint's table of all tensors
FORMAT = 1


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
class Manifest:
    """What a snapshot consists of."""

    step: int
    ranks: int
    files: Mapping[str, File]

    def text(self) -> str:
        """JSON; "sha256" is the hash of all the rest."""
        files = {name: vars(file) for name, file in sorted(self.files.items())}
        about = {"format": FORMAT, "step": self.step, "ranks": self.ranks, "files": files}
        return json.dumps({**about, "sha256": _seal(about)}, indent=1) + "\n"

    @staticmethod
    def read(path: Path) -> Manifest:
        """Raises NewerSnapshot, or InvalidArgument that says what else is wrong with the file."""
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
        if not isinstance(files, dict) or METADATA not in files or not all(map(_is_file, files, files.values())):
            cause = f'"files" is not a table of the bytes and sha256 of {METADATA} and the files beside it'
            raise damaged("Snapshot", path, cause)
        if about.pop("sha256", None) != _seal(about):
            raise damaged("Snapshot", path, "its checksum is not that of its content")
        return Manifest(about["step"], about["ranks"], {name: File(**file) for name, file in files.items()})


def _is_whole(got: Any, least: int) -> bool:
    return type(got) is int and got >= least


def _is_file(name: str, about: Any) -> bool:
    named = name.isprintable() and "/" not in name
    return named and isinstance(about, dict) and about.keys() == {"bytes", "sha256"} and _has_types(about)


def _has_types(about: dict[str, Any]) -> bool:
    return _is_whole(about["bytes"], 0) and about["bytes"] < 1 << 63 and isinstance(about["sha256"], str)


def _seal(about: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(about, sort_keys=True).encode()).hexdigest()
