"""A folder of snapshots, on a disk or in a machine's memory. Each snapshot is a folder in it, which has its name only
once it is complete."""

import errno
import fcntl
import os
import re
import shutil
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from ...base.files import sync
from ...base.logger import log
from ...comm import Communicator
from ...errors import Error, InvalidArgument
from ...runtime.messages.agreement import agreement, describe
from ...runtime.security.data_keys import Keys, WrongKey
from .manifest import MANIFEST, Manifest, NewerSnapshot

UNFINISHED = ".unfinished"  # behind the name of a snapshot that is being written, or removed
NOT_FINITE = "not-finite"  # an empty file in a snapshot whose weights have NaN or infinity
_LOCK = ".lock"  # in such a folder; the process that writes or removes it holds the lock
_ABANDONED_SECONDS = 24 * 3600  # without a change, on a file system that has no locks
_NAME = re.compile(r"\d{6,}-step-\d+")


def snapshots_in(folder: Path) -> dict[str, Path]:
    """Where each is that is complete, being written, or was left unfinished; by name, the oldest first."""
    try:
        with os.scandir(folder) as entries:
            names = sorted((entry.name for entry in entries if entry.is_dir()), reverse=True)
    except FileNotFoundError:
        return {}
    found = {name.removesuffix(UNFINISHED): folder / name for name in names}
    return {name: found[name] for name in sorted(filter(_NAME.fullmatch, found), key=number_of)}


def complete_in(folder: Path) -> list[str]:
    """The names of those that are complete, the oldest first."""
    return [name for name, path in snapshots_in(folder).items() if path.name == name]


def not_finite_in(folder: Path) -> list[str]:
    """The names of those whose weights are not finite."""
    return [name for name, path in snapshots_in(folder).items() if os.path.exists(path / NOT_FINITE)]  # noqa: PTH110


class Folder:
    """What the ranks that see it do there to write snapshots. Construction is collective, and finds out who they are.

    The lowest of them makes, names and removes snapshots, so that nobody does so twice; each writes its own files.

    Args:
        comm: all ranks.
        path: the folder, on this rank's machine. Made if the one that it is in exists.
        keep: how many of a run's newest snapshots it has, and how many of the newest good ones.
        private: the folder must be this user's, and others cannot look into it.
        keys: those of the training. A snapshot that they do not open is never removed.

    Raises:
        InvalidArgument: the folder cannot be written on some rank; on all ranks.
    """

    def __init__(
        self, comm: Communicator, path: Path, keep: int, private: bool = False, keys: Keys | None = None
    ) -> None:
        self.path, self._keep, self.keys = path, keep, keys or Keys("Snapshot")
        self._lock: IO[bytes] | None = None  # of the snapshot that this rank has begun
        self._foreign: set[str] = set()  # that a warning has named
        token = comm.broadcast_object(os.urandom(8).hex())
        own = path / f".rank{comm.rank}-{token}"
        with agreement(comm, "Snapshot"):
            try:
                path.mkdir(mode=0o700 if private else 0o777, exist_ok=True)
                if private and path.stat().st_uid != os.getuid():
                    raise PermissionError(errno.EACCES, "it belongs to another user")
                own.touch()
            except OSError as error:
                raise InvalidArgument(
                    f"Snapshot: rank {comm.rank} cannot write to the directory {path}: {error.strerror}"
                ) from error
        # Whoever sees this rank's file sees its folder: there may be one for all nodes, or one on each.
        self.ranks = [rank for rank in range(comm.size) if (path / f".rank{rank}-{token}").exists()]
        self.leads = comm.rank == self.ranks[0]
        comm.barrier()
        own.unlink(missing_ok=True)

    def unfinished(self, name: str) -> Path:
        """Where a snapshot is written."""
        return self.path / (name + UNFINISHED)

    def begin(self, name: str) -> None:
        """Makes a place for a new snapshot, which no other process removes until end(). For the rank that leads."""
        deadline = time.monotonic() + 1  # another writer may be looking whether it is abandoned
        while self._lock is None:
            self.unfinished(name).mkdir(exist_ok=True)
            with suppress(FileNotFoundError):
                self._lock = _take_lock(self.unfinished(name), is_new=True)
            if self._lock is None:
                if time.monotonic() > deadline:
                    raise BlockingIOError(errno.EAGAIN, "another process is writing it")
                time.sleep(0.01)

    def finish(self, name: str) -> None:
        """The snapshot is complete from here on, whatever happens."""
        sync(self.unfinished(name))
        self.unfinished(name).rename(self.path / name)
        (self.path / name / _LOCK).unlink(missing_ok=True)
        sync(self.path)

    def discard(self, name: str) -> None:
        """Removes the snapshot that this rank has begun, if it has, whether it has its name or not."""
        if self._lock:
            place = self.unfinished(name)
            with suppress(OSError):
                if not place.exists():
                    (self.path / name).rename(place)
            shutil.rmtree(place, ignore_errors=True)

    def end(self) -> None:
        """This rank writes nothing any more."""
        if lock := self._lock:
            self._lock = None
            with lock, suppress(OSError):  # closing is not enough: a loader's forked workers have the file too
                fcntl.flock(lock, fcntl.LOCK_UN)

    def remove_old(self, own: set[str], bad: set[str]) -> None:
        """Of a run's `own` snapshots, which are complete on some node, leaves the newest.

        bad: those that training cannot resume from. They displace none of the others.
        """
        kept = [name for names in (own, own - bad) for name in sorted(names, key=number_of)[-self._keep :]]
        for name, path in snapshots_in(self.path).items():
            if name in own and name not in kept and not self._is_foreign(path):
                self._remove(name, path)

    def remove_all_but(self, kept: Collection[str], newest: int) -> None:
        """newest: complete snapshots with a higher number have come since `kept` were chosen, and stay."""
        for name, path in snapshots_in(self.path).items():
            if name not in kept and (path.name != name or number_of(name) <= newest) and not self._is_foreign(path):
                self._remove(name, path)

    def _remove(self, name: str, path: Path) -> None:
        """Leaves what another process is writing."""
        with suppress(FileNotFoundError):  # another writer was first
            if path.name == name:  # first it is no longer complete, then it is gone
                shutil.rmtree(self.unfinished(name), ignore_errors=True)
                shutil.rmtree(path.rename(self.unfinished(name)), ignore_errors=True)
            elif lock := _take_lock(path, is_new=False):
                with lock:
                    shutil.rmtree(path, ignore_errors=True)

    def _is_foreign(self, path: Path) -> bool:
        """Whether a snapshot is one that this training cannot load, although nothing is wrong with it."""
        try:
            Manifest.parse(path / MANIFEST).authenticate(path / MANIFEST, self.keys)
        except (NewerSnapshot, WrongKey) as error:
            if path.name not in self._foreign:
                log.warning("%s; it is kept", error)
            self._foreign.add(path.name)
            return True
        except InvalidArgument:
            pass
        return False


def _take_lock(folder: Path, is_new: bool) -> IO[bytes] | None:
    """The locked file of an unfinished snapshot; None if a live process has it.

    On a file system without locks, a folder counts as abandoned once it has been unchanged for _ABANDONED_SECONDS.
    """
    changed = folder.stat().st_mtime
    lock = (folder / _LOCK).open("ab")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        taken = os.path.samestat(os.fstat(lock.fileno()), (folder / _LOCK).stat())
    except BlockingIOError, FileNotFoundError:
        taken = False
    except OSError:
        taken = is_new or time.time() - changed > _ABANDONED_SECONDS
    if not taken:
        lock.close()
    return lock if taken else None


def name_of(number: int, step: int) -> str:
    """Snapshots are numbered as they are made: a step may come again, after an older one was loaded."""
    return f"{number:06d}-step-{step}"


def number_of(name: str) -> int:
    return int(name.split("-")[0])


def step_of(name: str) -> int:
    return int(name.split("-")[2])


def put(path: Path, content: bytes, like: os.stat_result | None = None) -> None:
    """The whole file or none of it, and on the disk. like: gives its mode, and its owner where that is allowed."""
    draft = path.with_name(path.name + ".draft")
    with draft.open("wb") as stream:
        if like:
            with suppress(OSError):
                os.fchmod(stream.fileno(), like.st_mode & 0o777)
                os.fchown(stream.fileno(), like.st_uid, like.st_gid)
        stream.write(content)
        stream.flush()
        os.fsync(stream.fileno())
    draft.replace(path)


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
