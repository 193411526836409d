"""A folder of snapshots, on a disk or in a machine's memory. Each snapshot is a subfolder, which gets its final name
only once it is complete."""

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

UNFINISHED = ".unfinished"  # suffix of a snapshot that is being written or removed
NOT_FINITE = "not-finite"  # an empty file in a snapshot whose weights have NaN or infinity
_LOCK_FILE = ".lock"  # a file in an unfinished snapshot, locked by the process that writes or removes it
_ABANDONED_SECONDS = 24 * 3600  # without a change, on a file system that has no locks
_SNAPSHOT_NAME = re.compile(r"\d{6,}-step-\d+")


def snapshots_in(folder: Path) -> dict[str, Path]:
    """Returns the path of each snapshot by name, oldest first, whether complete, being written, or left unfinished."""
    try:
        with os.scandir(folder) as entries:
            names = sorted((entry.name for entry in entries if entry.is_dir()), reverse=True)
    except FileNotFoundError:
        return {}
    found = {name.removesuffix(UNFINISHED): folder / name for name in names}
    return {name: found[name] for name in sorted(filter(_SNAPSHOT_NAME.fullmatch, found), key=number_of)}


def complete_in(folder: Path) -> list[str]:
    """Returns the names of the complete snapshots, oldest first."""
    return [name for name, path in snapshots_in(folder).items() if path.name == name]


def not_finite_in(folder: Path) -> list[str]:
    """Returns the names of the snapshots whose weights are not finite."""
    return [name for name, path in snapshots_in(folder).items() if os.path.exists(path / NOT_FINITE)]  # noqa: PTH110


class Folder:
    """A folder that snapshots are written to. Construction is collective, and finds out which ranks share the folder.

    The lowest rank that shares the folder is its leader, and alone creates, renames and removes snapshots. Every rank
    writes its own files.

    Args:
        comm: all ranks.
        path: the folder, on this rank's machine. It is created if its parent exists.
        keep: how many of a run's newest snapshots are kept, and how many of the newest that training can resume from.
        private: whether the folder must belong to this user, and is created without access for other users.
        keys: the training's encryption keys. A snapshot that they cannot decrypt is never removed.

    Raises:
        InvalidArgument: the folder cannot be written on some rank; on all ranks.
    """

    def __init__(
        self, comm: Communicator, path: Path, keep: int, private: bool = False, keys: Keys | None = None
    ) -> None:
        self.path, self._keep, self.keys = path, keep, keys or Keys("Snapshot")
        self._lock: IO[bytes] | None = None  # of the snapshot that this rank has begun
        self._warned_snapshots: set[str] = set()  # snapshots that have been named in a warning
        token = comm.broadcast_object(os.urandom(8).hex())
        marker = path / f".rank{comm.rank}-{token}"
        with agreement(comm, "Snapshot"):
            try:
                path.mkdir(mode=0o700 if private else 0o777, exist_ok=True)
                if private and path.stat().st_uid != os.getuid():
                    raise PermissionError(errno.EACCES, "it belongs to another user")
                marker.touch()
            except OSError as error:
                raise InvalidArgument(
                    f"Snapshot: rank {comm.rank} cannot write to the directory {path}: {error.strerror}"
                ) from error
        # Ranks that see each other's marker files share the folder: there may be one for all nodes, or one on each.
        self.ranks = [rank for rank in range(comm.size) if (path / f".rank{rank}-{token}").exists()]
        self.leads = comm.rank == self.ranks[0]
        comm.barrier()
        marker.unlink(missing_ok=True)

    def unfinished(self, name: str) -> Path:
        """Returns the temporary path of the snapshot `name`, which it has while it is being written or removed."""
        return self.path / (name + UNFINISHED)

    def begin(self, name: str) -> None:
        """Creates and locks a new snapshot's folder, so that no other process removes it until end(). Only the leading
        rank calls this."""
        deadline = time.monotonic() + 1  # Another writer may hold the lock to check whether it is abandoned.
        while self._lock is None:
            self.unfinished(name).mkdir(exist_ok=True)
            with suppress(FileNotFoundError):
                self._lock = _take_lock(self.unfinished(name), is_new=True)
            if self._lock is None:
                if time.monotonic() > deadline:
                    raise BlockingIOError(errno.EAGAIN, "another process is writing it")
                time.sleep(0.01)

    def finish(self, name: str) -> None:
        """Gives the snapshot its final name and syncs it to disk. It is then complete, even after a crash."""
        sync(self.unfinished(name))
        self.unfinished(name).rename(self.path / name)
        (self.path / name / _LOCK_FILE).unlink(missing_ok=True)
        sync(self.path)

    def discard(self, name: str) -> None:
        """Removes the snapshot that this rank has begun, if any, whether or not it has its final name."""
        if self._lock:
            place = self.unfinished(name)
            with suppress(OSError):
                if not place.exists():
                    (self.path / name).rename(place)
            shutil.rmtree(place, ignore_errors=True)

    def end(self) -> None:
        """Releases the lock that begin() took."""
        if lock := self._lock:
            self._lock = None
            with lock, suppress(OSError):  # closing is not enough: a loader's forked workers have the file too
                fcntl.flock(lock, fcntl.LOCK_UN)

    def remove_old(self, own: set[str], bad: set[str]) -> None:
        """Removes a run's old snapshots, keeping the `keep` newest, and also the `keep` newest that are not in `bad`.

        own: the names of the run's snapshots, each of which is complete on some node.
        bad: the snapshots that training cannot resume from.
        """
        kept = [name for names in (own, own - bad) for name in sorted(names, key=number_of)[-self._keep :]]
        for name, path in snapshots_in(self.path).items():
            if name in own and name not in kept and not self._needs_other_release_or_key(path):
                self._remove(name, path)

    def remove_all_but(self, kept: Collection[str], newest: int) -> None:
        """Removes the snapshots that are not in `kept`. Complete ones with a number above `newest` stay: they have
        appeared since `kept` was chosen."""
        for name, path in snapshots_in(self.path).items():
            if (
                name not in kept
                and (path.name != name or number_of(name) <= newest)
                and not self._needs_other_release_or_key(path)
            ):
                self._remove(name, path)

    def _remove(self, name: str, path: Path) -> None:
        """Removes a snapshot, unless another process is writing it."""
        with suppress(FileNotFoundError):  # another writer was first
            if path.name == name:  # It is renamed first, so that a partly removed one never looks complete.
                shutil.rmtree(self.unfinished(name), ignore_errors=True)
                shutil.rmtree(path.rename(self.unfinished(name)), ignore_errors=True)
            elif lock := _take_lock(path, is_new=False):
                with lock:
                    shutil.rmtree(path, ignore_errors=True)

    def _needs_other_release_or_key(self, path: Path) -> bool:
        """Returns whether a snapshot is intact but unreadable here, since it has a newer format or another key."""
        try:
            Manifest.parse(path / MANIFEST).authenticate(path / MANIFEST, self.keys)
        except (NewerSnapshot, WrongKey) as error:
            if path.name not in self._warned_snapshots:
                log.warning("%s; it is kept", error)
            self._warned_snapshots.add(path.name)
            return True
        except InvalidArgument:
            pass
        return False


def _take_lock(folder: Path, is_new: bool) -> IO[bytes] | None:
    """Locks an unfinished snapshot and returns the lock file; None if a live process holds the lock.

    On a file system without locks, a folder counts as abandoned once it has been unchanged for _ABANDONED_SECONDS.
    """
    changed = folder.stat().st_mtime
    lock = (folder / _LOCK_FILE).open("ab")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        taken = os.path.samestat(os.fstat(lock.fileno()), (folder / _LOCK_FILE).stat())
    except BlockingIOError, FileNotFoundError:
        taken = False
    except OSError:
        taken = is_new or time.time() - changed > _ABANDONED_SECONDS
    if not taken:
        lock.close()
    return lock if taken else None


def name_of(number: int, step: int) -> str:
    """Returns a snapshot's name. It begins with a serial number, since a step may recur after an older one was
    loaded."""
    return f"{number:06d}-step-{step}"


def number_of(name: str) -> int:
    return int(name.split("-")[0])


def step_of(name: str) -> int:
    return int(name.split("-")[2])


def put(path: Path, content: bytes, like: os.stat_result | None = None) -> None:
    """Writes a file atomically and syncs it to disk.

    like: the stat() of a file whose mode the new file gets, and whose owner too if that is permitted.
    """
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
    """A rank could not write a file. All ranks raise it with the same message."""


@contextmanager
def all_or_none(comm: Communicator, action: str, path: Path) -> Iterator[None]:
    """Raises Refusal on all ranks if the block fails on any: "rank 1 could not ACTION PATH: No space left on device".

    Collective; nothing in the block may wait for another rank.
    """
    cause, sentence = None, None
    try:
        yield
    except Exception as error:
        cause, sentence = error, f"rank {comm.rank} could not {action} {path}: {_failure_reason(error)}"
    refused = [each for each in comm.allgather_object(sentence) if each]
    if refused:
        raise Refusal(refused[0]) from cause


def _failure_reason(error: BaseException) -> str:
    """Returns the message of the underlying OSError, which torch may have wrapped, or else describes the error."""
    cause: BaseException | None = error
    while cause:
        if isinstance(cause, OSError) and cause.strerror:
            return cause.strerror
        cause = cause.__context__
    return describe(error)
