"""What ranks write is kept in the memory of another node as well, for the case that their own node is lost."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ..comm.keepers import keepers
from ..errors import InvalidArgument
from ..logger import log
from .folder import File, Folder
from .transfer import Transfer, transfer

if TYPE_CHECKING:
    from ..comm import Communicator

#: Files here are memory that outlives processes, as it must: after a loss, launchers start the ranks of all nodes anew.
MEMORY = Path("/dev/shm")


def peer_memory(comm: Communicator, directory: Path) -> Folder | None:
    """Where this rank keeps what others write to `directory`; None where no node has another one. Collective."""
    if comm.node_size == comm.size:
        return None
    place = hashlib.sha256(str(directory).encode()).hexdigest()[:16]
    path = MEMORY / f"pycoll-snapshots-{os.getuid()}-{place}"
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
    folders = disk.unfinished(name), memory.unfinished(name)
    transfers = [
        Transfer(file, about.bytes, rank, folders[0], keeper, folders[1])
        for (rank, part), keeper in zip(enumerate(parts), keepers(comm._node_of), strict=True)
        for file, about in part.items()
    ]
    for i, why in transfer(comm, transfers).items():
        if comm.rank == transfers[i].to:
            log.warning("Snapshot: rank %d's part has no copy in memory: %s", transfers[i].source, why)
