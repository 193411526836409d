"""A folder of snapshots, on a disk or in a machine's memory. Each snapshot is a folder in it, which has its name only
once it is complete."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..errors import Error, InvalidArgument
from ..messages.agreement import agreement, describe

if TYPE_CHECKING:
    from ..comm import Communicator

MANIFEST = "manifest.json"
UNFINISHED = ".unfinished"  # behind the name of a snapshot that is being written, or removed
_NAME = re.compile(r"\d{6,}-step-\d+")


@dataclass(frozen=True)
class File:
    """What a file must be."""

    bytes: int
    sha256: str

    @staticmethod
    def at(path: Path) -> File:
        """What is there. Raises OSError."""
        with path.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256") if hasattr(hashlib, "file_digest") else _digest(stream)
            return File(os.fstat(stream.fileno()).st_size, digest.hexdigest())


@dataclass(frozen=True)
class Manifest:
    """What a snapshot consists of."""

    step: int
    ranks: int
    files: Mapping[str, File]

    def text(self) -> str:
        """JSON; "sha256" is the hash of all the rest."""
        files = {name: vars(file) for name, file in sorted(self.files.items())}
        about = {"format": 1, "step": self.step, "ranks": self.ranks, "files": files}
        return json.dumps({**about, "sha256": _seal(about)}, indent=1) + "\n"

    @staticmethod
    def read(path: Path) -> Manifest | None:
        """None where there is none, or a damaged one."""
        try:
            about = json.loads(path.read_text())
            if about.pop("sha256") != _seal(about):
                return None
            files = {name: File(**file) for name, file in about["files"].items()}
            return Manifest(about["step"], about["ranks"], files)
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            return None


class Folder:
    """What the ranks that see it do there. Construction is collective, and finds out who they are.

    The lowest of them makes, names and removes snapshots, so that nobody does so twice; each writes its own files.

    Args:
        comm: all ranks.
        path: the folder, on this rank's machine. Made if the one that it is in exists.
        keep: how many complete snapshots it has at most.
        private: the folder must be this user's, and others cannot look into it.

    Raises:
        InvalidArgument: the folder cannot be written on some rank; on all ranks.
        MismatchError: ranks were given different ones.
    """

    def __init__(self, comm: Communicator, path: Path, keep: int, private: bool = False) -> None:
        self.path, self._keep = path, keep
        token = comm.broadcast_object(os.urandom(8).hex())
        own = path / f".rank{comm.rank}"
        with agreement(comm, "Snapshot") as facts:
            facts["the directory"] = str(path)
            try:
                path.mkdir(mode=0o700 if private else 0o777, exist_ok=True)
                if private and path.stat().st_uid != os.getuid():
                    raise PermissionError(errno.EACCES, "it is somebody else's")
                own.write_text(token)
            except OSError as error:
                raise InvalidArgument(
                    f"Snapshot: rank {comm.rank} cannot write to the directory {path}: {error.strerror}"
                ) from error
        # Whoever sees this rank's file sees its folder: there may be one for all nodes, or one on each.
        self.ranks = [rank for rank in range(comm.size) if _text(path / f".rank{rank}") == token]
        self.leads = comm.rank == self.ranks[0]
        comm.barrier()
        own.unlink(missing_ok=True)

    def snapshots(self) -> dict[str, Path]:
        """Where each is that is complete, or was prepared to be when its ranks ended; by name, the oldest first."""
        found = {path.name.removesuffix(UNFINISHED): path for path in self.path.iterdir() if path.is_dir()}
        return {name: found[name] for name in sorted(filter(_NAME.fullmatch, found), key=number_of)}

    def unfinished(self, name: str) -> Path:
        """Where a snapshot is written."""
        return self.path / (name + UNFINISHED)

    def begin(self, name: str) -> Path:
        """A place for a new snapshot. Every rank may call it."""
        path = self.unfinished(name)
        path.mkdir(exist_ok=True)
        return path

    def finish(self, name: str) -> Path:
        """The snapshot is complete from here on, whatever happens."""
        path = self.path / name
        sync(self.unfinished(name))
        self.unfinished(name).rename(path)
        sync(self.path)
        return path

    def remove_old(self) -> None:
        """Leaves the newest ones that are complete, and nothing that is not."""
        snapshots = self.snapshots()
        complete = [name for name, path in snapshots.items() if path.name == name]
        for name in snapshots.keys() - set(complete[-self._keep :]):
            self.remove(name)

    def remove(self, name: str) -> None:
        """First it is no longer complete, then it is gone."""
        if (self.path / name).exists():
            (self.path / name).rename(self.unfinished(name))
        shutil.rmtree(self.unfinished(name), ignore_errors=True)

    def clear(self) -> None:
        """Removes the folder with all that is in it."""
        if self.leads:
            shutil.rmtree(self.path, ignore_errors=True)


def name_of(number: int, step: int) -> str:
    """Snapshots are numbered as they are made: a step may come again, after an older one was loaded."""
    return f"{number:06d}-step-{step}"


def number_of(name: str) -> int:
    return int(name.split("-")[0])


def step_of(name: str) -> int:
    return int(name.split("-")[2])


def put(path: Path, content: bytes) -> None:
    """The whole file or none of it, and on the disk."""
    draft = path.with_name(path.name + ".draft")
    with draft.open("wb") as stream:
        stream.write(content)
        stream.flush()
        os.fsync(stream.fileno())
    draft.replace(path)


def sync(folder: Path) -> None:
    """Brings the names in a folder to the disk."""
    number = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(number)
    finally:
        os.close(number)


class Refusal(Error):
    """A file could not be written; all ranks raise the same sentence."""


@contextmanager
def all_or_none(comm: Communicator, what: str, path: Path) -> Iterator[None]:
    """All ranks go through the block, or all raise Refusal: "rank 1 could not WHAT PATH: No space left on device".

    Collective; nothing in the block may wait for another rank.
    """
    cause, sentence = None, None
    try:
        yield
    except Exception as error:
        cause, sentence = error, f"rank {comm.rank} could not {what} {path}: {_reason(error)}"
    refused = [each for each in comm.allgather_object(sentence) if each]
    if refused:
        raise Refusal(refused[0]) from cause


def _reason(error: BaseException) -> str:
    """What the system said; torch may have made another error of it."""
    cause: BaseException | None = error
    while cause:
        if isinstance(cause, OSError) and cause.strerror:
            return cause.strerror
        cause = cause.__context__
    return describe(error)


def _text(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""


def _seal(about: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(about, sort_keys=True).encode()).hexdigest()


def _digest(stream: Any) -> Any:
    """hashlib.file_digest() of Python 3.11."""
    digest = hashlib.sha256()
    while block := stream.read(1 << 20):
        digest.update(block)
    return digest
