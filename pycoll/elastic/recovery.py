"""Finds the last complete snapshot, and brings to each folder what it lacks of it."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ..data import by_size
from ..errors import Error
from ..logger import log
from .folder import MANIFEST, File, Folder, Manifest, all_or_none, number_of, put
from .transfer import Transfer, transfer

if TYPE_CHECKING:
    from ..comm import Communicator


@dataclass(frozen=True)
class Found:
    """A whole snapshot, in this rank's folder."""

    path: Path
    manifest: Manifest


def newest(comm: Communicator, folders: Sequence[Folder]) -> int:
    """The highest number that a snapshot has, complete or not; 0: there is none. Removes what can never be complete.
    Collective."""
    mine = [{name: path.name == name for name, path in folder.snapshots().items()} for folder in folders]
    every = list(itertools.chain(*comm.allgather_object(mine)))
    complete = {name for names in every for name, whole in names.items() if whole}
    for folder, names in zip(folders, mine, strict=True):
        for name in names.keys() - complete if folder.leads else ():
            folder.remove(name)
    return max((number_of(name) for names in every for name in names), default=0)


def recover(comm: Communicator, folders: Sequence[Folder]) -> Found | None:
    """The newest complete snapshot that has all of its files somewhere; None if there is no snapshot. Collective.

    folders: on disks, then in memory. Afterwards the first has the whole snapshot, on every rank. What is damaged is
    named in a warning.

    Raises:
        Error: there are snapshots, but all are damaged.
    """
    # Memory helps out with files, but names are those of disks: who empties the directory wants to begin anew.
    mine = [name for name, path in folders[0].snapshots().items() if path.name == name]
    names = set(itertools.chain(*comm.allgather_object(mine)))
    damaged = []
    for name in sorted(names, key=number_of, reverse=True):
        manifest, why = _manifest(comm, folders, name), "it has no manifest that is whole"
        if manifest:
            why = _complete(comm, folders, name, manifest)
            if not why:
                return Found(folders[0].path / name, manifest)
        damaged.append(f"{name}: {why}")
        if comm.rank == 0:
            log.warning("Snapshot: %s in %s cannot be loaded: %s; trying the one before", name, folders[0].path, why)
    if damaged:
        raise Error(f"Snapshot: no snapshot in {folders[0].path} can be loaded: {'; '.join(damaged)}")
    return None


def _manifest(comm: Communicator, folders: Sequence[Folder], name: str) -> Manifest | None:
    """The first that is whole."""
    found = (Manifest.read(folder.snapshots()[name] / MANIFEST) for folder in folders if name in folder.snapshots())
    every = comm.allgather_object(next(filter(None, found), None))
    return next(filter(None, every), None)


def _complete(comm: Communicator, folders: Sequence[Folder], name: str, manifest: Manifest) -> str:
    """Makes the snapshot whole in the first folder of all ranks, or says what is lacking. Collective."""
    sources: dict[str, tuple[int, Path]] = {}  # of each file, a rank that has it, and where
    lacking: dict[tuple[int, Path], list[str]] = {}  # of each disk, by the rank that leads there
    flaws: dict[str, str] = {}
    for folder in folders:
        # Memory is looked at only for what no disk has.
        wanted = [file for file in manifest.files if file not in sources]
        for leader, place, whole, wrong in _look(comm, folder, name, manifest, wanted):
            for file in whole:
                sources.setdefault(file, (leader, place))
            if folder is folders[0]:
                lacking[leader, place] = [file for file in wanted if file not in whole]
            flaws.update({file: why for file, why in wrong.items() if file not in flaws})
    missing = [file for file in manifest.files if file not in sources]
    if missing:
        return ", ".join(flaws.get(file, f"{file} is missing") for file in missing)
    if comm.rank == 0 and flaws:
        log.warning("Snapshot: in %s %s; there is another copy", name, ", ".join(flaws.values()))
    transfers = [
        Transfer(file, manifest.files[file].bytes, *sources[file], leader, place)
        for (leader, place), files in lacking.items()
        for file in files
    ]
    if refused := transfer(comm, transfers):
        return "; ".join(f"{transfers[i].name}: {why}" for i, why in refused.items())
    disk = folders[0]
    with all_or_none(comm, "complete", disk.path / name):
        if disk.leads and name in disk.snapshots():
            path = disk.snapshots()[name]
            if Manifest.read(path / MANIFEST) != manifest:
                put(path / MANIFEST, manifest.text().encode())
            if path.name != name:
                disk.finish(name)
    return ""


def _look(
    comm: Communicator, folder: Folder, name: str, manifest: Manifest, wanted: Sequence[str]
) -> Iterator[tuple[int, Path, list[str], dict[str, str]]]:
    """Of each folder of that kind: who leads there, where it has the snapshot, files that are whole, and what is wrong
    with others. The ranks that see a folder share the reading."""
    place = folder.snapshots().get(name, folder.unfinished(name))
    share = by_size([manifest.files[file].bytes for file in wanted], len(folder.ranks))[folder.ranks.index(comm.rank)]
    whole, wrong = [], {}
    for file in (wanted[i] for i in share):
        if not (place / file).exists():
            continue  # another node's
        if why := _flaw(place / file, manifest.files[file]):
            wrong[file] = why
        else:
            whole.append(file)
    every = comm.allgather_object((folder.ranks, place, whole, wrong))
    for leader, (ranks, where, _, _) in enumerate(every):
        if leader == ranks[0]:
            seen = [every[rank] for rank in ranks]
            flaws = {file: why for each in seen for file, why in each[3].items()}
            yield leader, where, [file for each in seen for file in each[2]], flaws


def _flaw(path: Path, wanted: File) -> str:
    """What is wrong with a file, or ""."""
    try:
        found = File.at(path)
    except OSError as error:
        return f"{path} cannot be read: {error.strerror}"
    if found.bytes != wanted.bytes:
        return f"{path} has {found.bytes} bytes, wanted {wanted.bytes}"
    if found != wanted:
        return f"{path} is damaged: its checksum is {found.sha256[:12]}, wanted {wanted.sha256[:12]}"
    return ""
