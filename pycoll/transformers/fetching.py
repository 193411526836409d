"""Brings rank 0's checkpoint to the hosts that lack it. Trainer writes it on rank 0, and reads it on all ranks."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import get_last_checkpoint

from ..comm import Communicator
from ..comm.internal import node_of
from ..errors import InvalidArgument
from ..runtime.messages.agreement import agreement

_RESUME = "resume_from_checkpoint"
_PIECE = 16 << 20  # bytes of a broadcast


@contextmanager
def fetched(comm: Communicator, checkpoint: str | os.PathLike[str] | bool, output_dir: str) -> Iterator[str]:
    """Yields a folder with the checkpoint, which is temporary where this rank's disk lacks it. Collective.

    checkpoint: a folder, or True for the last one in rank 0's `output_dir`.
    """
    if isinstance(checkpoint, bool):
        with agreement(comm, _RESUME):
            last = get_last_checkpoint(output_dir) if comm.rank == 0 else ""
            if last is None:
                raise InvalidArgument(f"{_RESUME}: rank 0 has no checkpoint in {output_dir}")
        checkpoint = Path(output_dir, comm.broadcast_object(Path(last).name))
    own = Path(checkpoint)
    lacks = comm.allgather_object(not (own / TRAINER_STATE_NAME).is_file())  # Trainer writes that last.
    if lacks[0] or not any(lacks):
        yield str(own)
        return
    nodes = node_of(comm)
    receiver = next((rank for rank in range(comm.size) if lacks[rank] and nodes[rank] == nodes[comm.rank]), None)
    with ExitStack() as stack:
        copy = None
        with agreement(comm, _RESUME):
            if receiver == comm.rank:
                copy = Path(tempfile.mkdtemp(prefix="pycoll-checkpoint-"))
                stack.callback(shutil.rmtree, copy, ignore_errors=True)
        _broadcast_files(comm, own, copy)
        with agreement(comm, _RESUME):  # This host may still have its ranks' residuals and random states.
            if copy:
                for path in own.glob("*"):
                    if not (copy / path.name).exists():
                        (copy / path.name).symlink_to(path.absolute())
        copies = comm.allgather_object(copy)
        yield str(copies[receiver] if receiver is not None and lacks[comm.rank] else own)


def _broadcast_files(comm: Communicator, source: Path, target: Path | None) -> None:
    """Copies all below rank 0's `source` to `target`, on the ranks that have one. Collective."""
    with agreement(comm, _RESUME):
        paths = source.rglob("*") if comm.rank == 0 else ()
        sizes = {path.relative_to(source): path.stat().st_size for path in paths if path.is_file()}
    for name, size in comm.broadcast_object(sizes).items():
        for begin in range(0, max(size, 1), _PIECE):
            piece = np.empty(min(_PIECE, size - begin), np.uint8)
            with agreement(comm, _RESUME):
                if comm.rank == 0:
                    piece[:] = np.fromfile(source / name, np.uint8, len(piece), offset=begin)
            comm.broadcast(piece)
            with agreement(comm, _RESUME):
                if target:
                    (target / name).parent.mkdir(parents=True, exist_ok=True)
                    with (target / name).open("ab") as file:
                        file.write(piece.data)
