"""Finds the last complete snapshot and opens its files, without modifying the snapshot directory."""

import itertools
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, cast

from ...base.logger import log
from ...comm import Communicator
from ...comm.internal import node_of
from ...data import by_size
from ...errors import Error, InvalidArgument, Timeout
from ...runtime.messages.agreement import agreement
from ...runtime.security.data_keys import Cipher, Keys, WrongKey
from ...runtime.security.encrypted_streams import EncryptedReader
from .folder import all_or_none, complete_in, not_finite_in, number_of, snapshots_in
from .manifest import MANIFEST, METADATA, File, Manifest, NewerSnapshot
from .peer_memory import memory_of
from .run import of_other_runs, runs_in
from .transfer import Transfer, transfer

_MAX_OPEN_FILES = 256  # files of a snapshot; many systems let a process have 1024


class Files(ExitStack):
    """Files of a snapshot, by name. They are held open, so a writer may remove the snapshot while it is being read."""

    def __init__(self) -> None:
        super().__init__()
        self.paths: dict[str, Path] = {}
        self._open_streams: dict[str, IO[bytes]] = {}

    def add(self, path: Path) -> None:
        """Adds a file, replacing any other of the same name. Raises OSError if it is missing or cannot be opened."""
        self._open_streams.pop(path.name, None)
        if len(self._open_streams) < _MAX_OPEN_FILES:
            self._open_streams[path.name] = self.enter_context(path.open("rb"))
        else:
            path.stat()
        self.paths[path.name] = path

    @contextmanager
    def open(self, name: str) -> Iterator[IO[bytes]]:
        """Yields the file `name` as a stream, positioned at its start."""
        if name in self._open_streams:
            self._open_streams[name].seek(0)
            yield self._open_streams[name]
        else:
            with self.paths[name].open("rb") as stream:
                yield stream


class Found(Files):
    """The open files of a complete snapshot, with its manifest and data key."""

    path: Path
    manifest: Manifest
    data_key: Cipher | None
    has_diverged: bool

    def __init__(self, keys: Keys) -> None:
        super().__init__()
        self.keys = keys

    @contextmanager
    def content(self, name: str) -> Iterator[IO[bytes]]:
        """Yields the file `name` as a stream, which decrypts it if the snapshot is encrypted.

        Decryption authenticates each read, since the file may have changed after its checksum was verified.
        """
        with self.open(name) as stream:
            yield cast(IO[bytes], EncryptedReader("Snapshot", stream, self.data_key, name)) if self.data_key else stream


class NoneIntact(Error):
    """There are snapshots, but each has a missing or damaged file."""


def recover(
    comm: Communicator, disk: Path, keys: Keys, passed_over: set[str], *, is_quiet: bool, run: str | None = None
) -> Found | None:
    """Opens the newest complete snapshot whose files all exist somewhere; None if there is no snapshot. Collective.

    A snapshot whose weights are not finite is chosen only if no other one loads. The caller closes the result.

    disk: the snapshot directory.
    passed_over: the names of the damaged snapshots that were skipped are added to this set.
    is_quiet: whether to omit the warnings about skipped snapshots.
    run: the id of the caller's training run. If that run has snapshots here, those of other runs are ignored.

    Raises:
        NoneIntact: there are snapshots, but all are damaged.
        SeveralRuns: there are snapshots of several runs, and none of `run`.
        InvalidArgument: the directory cannot be read, a later release has written the newest snapshot, or `keys` do
            not open it.
    """
    damaged: dict[str, str] = {}
    deadline, warns = time.monotonic() + comm.timeout, comm.rank == 0 and not is_quiet
    names, diverged = _list_snapshots(comm, disk, run)
    while name := next((name for name in sorted(names, key=diverged.__contains__) if name not in damaged), None):
        with ExitStack() as failing:
            found = failing.enter_context(Found(keys))
            if not (reason := _open_snapshot(comm, disk, memory_of(disk), name, found)):
                failing.pop_all()
                found.has_diverged = name in diverged
                if warns and (newer := [each for each in names[: names.index(name)] if each in diverged]):
                    text = "Snapshot: loading %s in %s, because the weights are not finite in %s"
                    log.warning(text, name, disk, ", ".join(newer))
                return found
        names, diverged = _list_snapshots(comm, disk, run)
        if name in names:
            damaged[name] = reason
            passed_over.add(name)
            if warns:
                log.warning("Snapshot: %s in %s cannot be loaded: %s; trying the previous one", name, disk, reason)
        elif any(comm.allgather_object(time.monotonic() > deadline)):
            raise Timeout(
                f"Snapshot: for {comm.timeout:g} s each snapshot in {disk} was removed before it could be opened"
            )
    if damaged:
        causes = "; ".join(f"{name}: {reason}" for name, reason in damaged.items())
        raise NoneIntact(f"Snapshot: no snapshot in {disk} can be loaded: {causes}")
    return None


def _list_snapshots(comm: Communicator, disk: Path, run: str | None) -> tuple[list[str], set[str]]:
    """Returns the names of one run's complete snapshots on any disk, newest first, and the set of those whose weights
    are not finite. The only name is "." if the directory is itself a snapshot."""
    # Memory can supply missing files, but only disks supply names: a user who empties the directory wants a fresh
    # start.
    with agreement(comm, "Snapshot"):
        try:
            complete, marked, runs = complete_in(disk), not_finite_in(disk), runs_in(disk)
            is_snapshot = (disk / MANIFEST).exists() and (disk / METADATA).exists()
        except OSError as error:
            raise InvalidArgument(f"Snapshot: rank {comm.rank} cannot read {disk}: {error.strerror}") from error
    all_complete, diverged, all_runs, are_snapshots = zip(
        *comm.allgather_object((complete, marked, runs, is_snapshot)), strict=True
    )
    others = of_other_runs(disk, {name: run_id for each in all_runs for name, run_id in each.items()}, run)
    names = sorted(set(itertools.chain(*all_complete)) - others, key=lambda name: (number_of(name), name), reverse=True)
    return names or ["."] * any(are_snapshots), set(itertools.chain(*diverged))


def _snapshot_path(folder: Path, name: str) -> Path:
    """Returns the folder with the files of the snapshot `name`.

    It still has the suffix ".unfinished" if this node's process ended before renaming it.
    """
    with suppress(OSError):
        return snapshots_in(folder).get(name, folder / name)
    return folder / name


def _open_snapshot(comm: Communicator, disk: Path, memory: Path, name: str, found: Found) -> str:
    """Opens all of a snapshot's files in `found` on all ranks. Returns "", or else what is missing. Collective."""
    found.path = _snapshot_path(disk, name)
    manifest = _read_manifest(comm, found.path / MANIFEST, name, found.keys)
    if isinstance(manifest, str):
        return f"it has no valid manifest: {manifest}"
    found.manifest, found.data_key = manifest, manifest.authenticate(found.path / MANIFEST, found.keys)
    defects: dict[str, str] = {}
    whole = _verify_files(comm, found.path, manifest, list(manifest.files), found, defects)
    with Files() as in_memory:
        # Memory is searched only for the files that no disk has.
        wanted = [file for file in manifest.files if not any(file in each for each in whole)]
        kept = _verify_files(comm, _snapshot_path(memory, name), manifest, wanted, in_memory, defects)
        if missing := [file for file in wanted if not any(file in each for each in kept)]:
            return ", ".join(defects.get(file, f"{file} is missing") for file in missing)
        if comm.rank == 0 and defects:
            log.warning("Snapshot: in %s, %s; there is another copy", name, ", ".join(defects.values()))
        sources = {file: rank for by_rank in (kept, whole) for rank, files in enumerate(by_rank) for file in files}
        lacking = [[file for file in manifest.files if file not in files] for files in whole]
        if any(lacking):
            _fetch_missing_files(comm, found, lacking, sources, in_memory)
    return ""


def _read_manifest(comm: Communicator, path: Path, name: str, keys: Keys) -> Manifest | str:
    """Returns the manifest of the first rank that has a valid one, or else what is wrong with rank 0's. Collective."""
    local: Manifest | str
    with agreement(comm, "Snapshot"):
        try:
            local = Manifest.parse(path)
            local.authenticate(path, keys)
            if local.encryption and name not in (".", local.encryption.name):
                local = f"{path} belongs to {local.encryption.name}: snapshots were renamed or reordered"
        except NewerSnapshot, WrongKey:
            raise
        except InvalidArgument as error:
            local = str(error).removeprefix("Snapshot: ")
    gathered: list[Manifest | str] = comm.allgather_object(local)
    return next((each for each in gathered if isinstance(each, Manifest)), gathered[0])


def _verify_files(
    comm: Communicator,
    folder: Path,
    manifest: Manifest,
    wanted: Sequence[str],
    files: Files,
    defects: dict[str, str],
) -> list[set[str]]:
    """Checks the `wanted` files in `folder` against the manifest, and returns each rank's intact ones. Collective.

    Ranks that see the same files divide the checksumming among them.

    files: the wanted files that exist on this rank are opened and added to it.
    defects: gets the reason for each file that is damaged or unreadable, by file name.
    """
    seen, wrong = {}, {}
    for path in [folder / file for file in wanted]:
        try:
            status = path.stat()
            files.add(path)
            seen[path.name] = status.st_ino, status.st_size, status.st_ctime_ns
        except FileNotFoundError:
            continue  # another node's
        except OSError as error:
            wrong[path.name] = f"{path} cannot be read: {error.strerror}"
    view = hash(tuple((i, *seen[file]) for i, file in enumerate(wanted) if file in seen))  # the same in any process
    views, present = comm.allgather_object(view), list(seen)
    readers = [rank for rank, other in enumerate(views) if other == view]
    share = [present[i] for i in by_size([seen[file][1] for file in present], len(readers))[readers.index(comm.rank)]]
    wrong.update({file: reason for file in share if (reason := _file_defect(files, file, manifest))})
    intact: dict[int, set[str]] = {}
    checked = comm.allgather_object(([file for file in share if file not in wrong], wrong))
    for other, (valid, causes) in zip(views, checked, strict=True):
        intact.setdefault(other, set()).update(valid)
        defects.update({file: reason for file, reason in causes.items() if file not in defects})
    return [intact[other] for other in views]


def _file_defect(files: Files, name: str, manifest: Manifest) -> str:
    """Returns why the file `name` is unreadable or does not match the manifest, or "" if it is intact."""
    path, wanted = files.paths[name], manifest.files[name]
    try:
        with files.open(name) as stream:
            found = File.of(stream)
    except OSError as error:
        return f"{path} cannot be read: {error.strerror}"
    if manifest.encryption and found != wanted:
        if other := next((other for other, file in manifest.files.items() if file == found), None):
            return f"{path} has the content of {other}: files were swapped"
        if found.bytes < wanted.bytes:
            return f"{path} is truncated: it has {found.bytes} bytes, wanted {wanted.bytes}"
        if found.bytes == wanted.bytes:
            return f"{path} is damaged: its bytes were changed, reordered, or taken from another file"
    if found.bytes != wanted.bytes:
        return f"{path} has {found.bytes} bytes, wanted {wanted.bytes}"
    if found != wanted:
        return f"{path} is damaged: its checksum is {found.sha256[:12]}, wanted {wanted.sha256[:12]}"
    return ""


def _fetch_missing_files(
    comm: Communicator, found: Found, lacking: list[list[str]], sources: dict[str, int], in_memory: Files
) -> None:
    """Copies the files that ranks lack to a temporary folder on their node. Collective."""
    leaders = [node_of(comm).index(node) for node in node_of(comm)]
    pairs = sorted({(leaders[rank], file) for rank, files in enumerate(lacking) for file in files})
    scratch = None
    with all_or_none(comm, "make a temporary folder for", found.path):
        if any(leader == comm.rank for leader, _ in pairs):
            scratch = Path(tempfile.mkdtemp(prefix="pycoll-snapshot-"))
            found.callback(shutil.rmtree, scratch, ignore_errors=True)
    folders = comm.allgather_object(scratch)
    transfers = [Transfer(file, found.manifest.files[file].bytes, sources[file], to, folders[to]) for to, file in pairs]
    if refused := transfer(comm, transfers, lambda file: (in_memory if file in in_memory.paths else found).open(file)):
        # The snapshot is whole, so an older one must not be loaded instead.
        raise Error(
            f"Snapshot: {found.path} cannot be loaded: {next(iter(refused.values()))}; set TMPDIR to use another folder"
        )
    comm.barrier()
    with all_or_none(comm, "open the fetched files of", found.path):
        for file in lacking[comm.rank]:
            found.add(folders[leaders[comm.rank]] / file)
