"""Copies files between the folders of different ranks."""

import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import numpy as np

from ...comm import Communicator


@dataclass(frozen=True)
class Transfer:
    """A copy of one file of `bytes` bytes from rank `source` to the folder `to_folder` on rank `to`."""

    name: str
    bytes: int
    source: int
    to: int
    to_folder: Path


def transfer(
    comm: Communicator, transfers: Sequence[Transfer], source: Callable[[str], AbstractContextManager[IO[bytes]]]
) -> dict[int, str]:
    """Copies files between ranks. Returns {index in `transfers`: reason} for those that cannot be stored. Collective.

    Each file appears atomically, and replaces any older one of its name.

    transfers: the same list on every rank.
    source: opens one of this rank's files by its name.
    """
    refused = {}
    for i, each in enumerate(transfers):
        if each.to == comm.rank:
            try:
                _allocate(_draft_path(each), each.bytes)
            except OSError as error:
                refused[i] = f"rank {comm.rank} cannot store it in {each.to_folder}: {error.strerror}"
    # A receiver without space reports that before anything is sent to it.
    for others in comm.allgather_object(refused):
        refused.update(others)
    sends = []
    for i, each in enumerate(transfers):
        if i not in refused and each.bytes and each.source == comm.rank != each.to:
            with source(each.name) as original:
                content = np.memmap(original, np.uint8, "c")
            sends.append(comm.send(content, each.to, tag=i, wait=False))
    for i, each in enumerate(transfers):
        if i in refused or each.to != comm.rank:
            continue
        if each.source == each.to:
            with source(each.name) as original, _draft_path(each).open("rb+") as draft:
                shutil.copyfileobj(original, draft)
        elif each.bytes:
            comm.recv(np.memmap(_draft_path(each), np.uint8, "r+"), each.source, tag=i)
        with _draft_path(each).open("rb+") as stream:
            os.fsync(stream.fileno())
        _draft_path(each).replace(each.to_folder / each.name)
    for work in sends:
        work.wait()
    return refused


def _draft_path(each: Transfer) -> Path:
    return each.to_folder / f"{each.name}.draft"


def _allocate(path: Path, nbytes: int) -> None:
    """Creates a file with all its space allocated: running out of space later would kill the process that maps it."""
    path.parent.mkdir(exist_ok=True)
    with path.open("wb") as stream:
        if nbytes:
            os.posix_fallocate(stream.fileno(), 0, nbytes)
