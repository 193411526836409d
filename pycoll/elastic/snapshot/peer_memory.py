"""What ranks write is kept in the memory of another node as well, for the case that their own node is lost."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from ...comm import Communicator
from ...comm.internal import node_of
from ...errors import InvalidArgument
from ...logger import log
from ...membership.replicas import keepers
from .folder import Folder
from .manifest import File
from .transfer import Transfer, transfer

#: Files here are memory that outlives processes, as it must: after a loss, launchers start the ranks of all nodes anew.
MEMORY = Path("/dev/shm")


def memory_of(comm: Communicator, directory: Path) -> Path | None:
    """Where this rank keeps what others write to `directory`; None where no node has another one."""
    if comm.node_size == comm.size:
        return None
    place = hashlib.sha256(os.fsencode(directory)).hexdigest()[:16]
    return MEMORY / f"pycoll-snapshots-{os.getuid()}-{place}"


def peer_memory(comm: Communicator, directory: Path) -> Folder | None:
    """That place, ready to be written to. Collective."""
    if not (path := memory_of(comm, directory)):
        return None
    try:
        return Folder(comm, path, keep=1, private=True)
    except InvalidArgument as error:
        if comm.rank == 0:
            log.warning("%s; no copies are kept in the memory of other nodes", error)
        return None


def keep_for_peers(
    comm: Communicator, disk: Folder, memory: Folder, name: str, parts: Sequence[Mapping[str, File]]
) -> None:
    """Brings each rank's files to its keeper. Collective. A keeper without room is named in a warning: the snapshot is
    on disks all the same."""
    transfers = [
        Transfer(file, about.bytes, rank, keeper, memory.unfinished(name))
        for (rank, part), keeper in zip(enumerate(parts), keepers(node_of(comm)), strict=True)
        for file, about in part.items()
    ]
    for i, why in transfer(comm, transfers, lambda file: (disk.unfinished(name) / file).open("rb")).items():
        if comm.rank == transfers[i].to:
            log.warning("Snapshot: rank %d's part has no copy in memory: %s", transfers[i].source, why)
