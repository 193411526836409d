"""Copies rank 0's checkpoint to the hosts that lack it. Trainer writes it on rank 0, and reads it on all ranks."""

import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from transformers.trainer import TRAINER_STATE_NAME

from ..comm import Communicator
from ..comm.internal import node_of
from ..errors import InvalidArgument, MismatchError
from ..runtime.messages.agreement import agreement

_CALLER = "resume_from_checkpoint"
_CHUNK_BYTES = 16 << 20  # per broadcast

Checkpoint = str | os.PathLike[str] | bool | None


@contextmanager
def fetched(comm: Communicator, checkpoint: Checkpoint, output_dir: str) -> Iterator[str | None]:
    """Yields a local folder with rank 0's checkpoint: a temporary copy if this rank's disk lacks it. Collective.

    checkpoint: a folder, True for the last complete checkpoint in `output_dir`, or None, in which case it yields None.
    """
    if (own := _local_folder(comm, checkpoint, Path(output_dir))) is None:
        yield None
        return
    lacks = comm.allgather_object(not _is_complete(own))
    if not any(lacks):
        yield str(own)
        return
    nodes = node_of(comm)
    receiver = next((rank for rank in range(comm.size) if lacks[rank] and nodes[rank] == nodes[comm.rank]), None)
    with ExitStack() as stack:
        copy = None
        with agreement(comm, _CALLER):
            if receiver == comm.rank:
                copy = Path(tempfile.mkdtemp(prefix="pycoll-checkpoint-"))
                stack.callback(shutil.rmtree, copy, ignore_errors=True)
        _broadcast_files(comm, own, copy)
        with agreement(comm, _CALLER):  # This host may still have its ranks' residuals and random states.
            if copy:
                for path in own.glob("*"):
                    if not (copy / path.name).exists():
                        (copy / path.name).symlink_to(path.absolute())
        copies = comm.allgather_object(copy)
        yield str(copies[receiver] if receiver is not None and lacks[comm.rank] else own)


def _local_folder(comm: Communicator, checkpoint: Checkpoint, output_dir: Path) -> Path | None:
    """Returns this rank's path for rank 0's checkpoint.

    On other ranks the script may have passed a different checkpoint, or none, depending on what their disks hold.
    """
    given = Path(checkpoint) if checkpoint and checkpoint is not True else None
    with agreement(comm, _CALLER):
        if comm.rank == 0 and checkpoint is True:
            given = _last_checkpoint(output_dir)
        elif comm.rank == 0 and given and not _is_complete(given):
            raise InvalidArgument(
                f"{_CALLER}: rank 0 has no {given / TRAINER_STATE_NAME}; pass True for the last complete checkpoint"
            )
    names = comm.allgather_object(given.name if given else "a checkpoint" if checkpoint else None)
    if (name := names[0]) is None:
        if rank := next((rank for rank, rank_name in enumerate(names) if rank_name is not None), 0):
            raise MismatchError(
                f"{_CALLER}: rank {rank} got {names[rank]}, and rank 0 none; copy it to rank 0's disk, or remove it"
            )
        return None
    return given if given and given.name == name else (given.parent if given else output_dir) / name


def _last_checkpoint(output_dir: Path) -> Path:
    named = [path for path in output_dir.glob("checkpoint-*") if re.fullmatch(r"checkpoint-\d+", path.name)]
    if not (complete := list(filter(_is_complete, named))):
        raise InvalidArgument(f"{_CALLER}: rank 0 has no checkpoint in {output_dir}")
    return max(complete, key=lambda path: int(path.name.partition("-")[2]))


def _is_complete(folder: Path) -> bool:
    """Returns whether the checkpoint has Trainer's state file.

    Trainer writes that file last, so it is missing if a host was lost while saving.
    """
    return (folder / TRAINER_STATE_NAME).is_file()


def _broadcast_files(comm: Communicator, source: Path, target: Path | None) -> None:
    """Copies all files below rank 0's `source` to `target`, on the ranks that have a target. Collective."""
    with agreement(comm, _CALLER):
        paths = source.rglob("*") if comm.rank == 0 else ()
        sizes = {path.relative_to(source): path.stat().st_size for path in paths if path.is_file()}
    for name, size in comm.broadcast_object(sizes).items():
        for begin in range(0, max(size, 1), _CHUNK_BYTES):
            piece = np.empty(min(_CHUNK_BYTES, size - begin), np.uint8)
            with agreement(comm, _CALLER):
                if comm.rank == 0:
                    piece[:] = np.fromfile(source / name, np.uint8, len(piece), offset=begin)
            comm.broadcast(piece)
            with agreement(comm, _CALLER):
                if target:
                    (target / name).parent.mkdir(parents=True, exist_ok=True)
                    with (target / name).open("ab") as file:
                        file.write(piece.data)
