"""Replicates each rank's files in the memory of another node, in case the rank's own node is lost."""

import hashlib
import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from ...base.files import sync
from ...base.logger import log
from ...comm import Communicator
from ...comm.internal import node_of
from ...errors import InvalidArgument
from ...runtime.membership.replicas import keepers
from .folder import Folder, complete_in, number_of, snapshots_in
from .manifest import File
from .transfer import Transfer, transfer

#: Files here outlive processes, as they must: after a loss, launchers restart the ranks of all nodes.
MEMORY = Path("/dev/shm")


def memory_of(directory: Path) -> Path:
    """Returns the folder in which this machine keeps replicas of what other nodes write to `directory`."""
    place = hashlib.sha256(os.fsencode(directory)).hexdigest()[:16]
    return MEMORY / f"pycoll-snapshots-{os.getuid()}-{place}"


def peer_memory(comm: Communicator, directory: Path) -> Folder | None:
    """Returns the Folder in /dev/shm in which this node keeps replicas of other nodes' snapshot files. Collective.

    Returns None if the job has a single node, or if the folder is not writable on some rank.
    """
    if comm.node_size == comm.size:
        return None
    try:
        return Folder(comm, memory_of(directory), keep=1, private=True)
    except InvalidArgument as error:
        if comm.rank == 0:
            log.warning("%s; no copies are kept in the memory of other nodes", error)
        return None


def keep_for_peers(
    comm: Communicator, disk: Folder, memory: Folder, name: str, parts: Sequence[Mapping[str, File]]
) -> None:
    """Copies each rank's files of the snapshot `name` to the memory of a rank on another node. Collective.

    A lack of space there only causes a warning, since the snapshot is on disk anyway.

    parts: for each rank, the files that it has written.
    """
    transfers = [
        Transfer(file, expected.bytes, rank, keeper, memory.unfinished(name))
        for (rank, part), keeper in zip(enumerate(parts), keepers(node_of(comm)), strict=True)
        for file, expected in part.items()
    ]
    for i, reason in transfer(comm, transfers, lambda file: (disk.unfinished(name) / file).open("rb")).items():
        if comm.rank == transfers[i].to:
            log.warning("Snapshot: rank %d's part has no copy in memory: %s", transfers[i].source, reason)


def move_to_disk(memory: Path, disk: Path) -> None:
    """Moves the replicas of other nodes' snapshot files from the folder `memory` to their snapshots in `disk`.

    Files that `disk` has already, as on a shared file system, are only deleted from memory.
    """
    try:
        if not memory.is_dir() or memory.stat().st_uid != os.getuid():
            return
        complete = complete_in(memory)
        for name in set(complete) & set(complete_in(disk)):
            for replica in (memory / name).glob("__*.distcp"):
                if not (disk / name / replica.name).exists():
                    _copy(replica, disk / name / replica.name)
        for name, place in snapshots_in(memory).items():
            if complete and number_of(name) <= number_of(complete[-1]):  # Other ranks may be writing a later one.
                shutil.rmtree(place, ignore_errors=True)
    except OSError as error:
        log.warning("Snapshot: the replicas stay in %s, since they cannot be moved to %s: %s", memory, disk, error)
    with suppress(OSError):
        memory.rmdir()


def _copy(source: Path, target: Path) -> None:
    """Copies a file atomically and syncs it to disk."""
    draft = target.with_name(f"{target.name}.draft")
    try:
        shutil.copyfile(source, draft)
        sync(draft)
        draft.replace(target)
        sync(target.parent)
    finally:
        with suppress(OSError):
            draft.unlink()
