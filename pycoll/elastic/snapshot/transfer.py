"""Files that go from one rank's folder to another's."""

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
    """Of a file that has `bytes` on rank `source`, to rank `to`. The folder is where that rank finds it."""

    name: str
    bytes: int
    source: int
    to: int
    to_folder: Path


def transfer(
    comm: Communicator, transfers: Sequence[Transfer], source: Callable[[str], AbstractContextManager[IO[bytes]]]
) -> dict[int, str]:
    """Makes them all, and returns those that were not made, by position, with the reason. Collective.

    Every rank has the same list. A file is there as a whole or not at all; what it replaces is gone then.
    source: opens one of this rank's files by its name.
    """
    refused = {}
    for i, each in enumerate(transfers):
        if each.to == comm.rank:
            try:
                _allocate(_draft(each), each.bytes)
            except OSError as error:
                refused[i] = f"rank {comm.rank} cannot store it in {each.to_folder}: {error.strerror}"
    # Who finds no room says so before anything is on its way to him.
    for others in comm.allgather_object(refused):
        refused.update(others)
    under_way = []
    for i, each in enumerate(transfers):
        if i not in refused and each.bytes and each.source == comm.rank != each.to:
            with source(each.name) as original:
                content = np.memmap(original, np.uint8, "c")
            under_way.append(comm.send(content, each.to, tag=i, wait=False))
    for i, each in enumerate(transfers):
        if i in refused or each.to != comm.rank:
            continue
        if each.source == each.to:
            with source(each.name) as original, _draft(each).open("rb+") as draft:
                shutil.copyfileobj(original, draft)
        elif each.bytes:
            comm.recv(np.memmap(_draft(each), np.uint8, "r+"), each.source, tag=i)
        with _draft(each).open("rb+") as stream:
            os.fsync(stream.fileno())
        _draft(each).replace(each.to_folder / each.name)
    for work in under_way:
        work.wait()
    return refused


def _draft(each: Transfer) -> Path:
    return each.to_folder / f"{each.name}.draft"


def _allocate(path: Path, nbytes: int) -> None:
    """A file with all of its room: one that is full later would end the process that writes to its memory."""
    path.parent.mkdir(exist_ok=True)
    with path.open("wb") as stream:
        if nbytes:
            os.posix_fallocate(stream.fileno(), 0, nbytes)
