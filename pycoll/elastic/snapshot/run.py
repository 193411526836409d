"""The training run that a snapshot belongs to. It begins with a first save(), and goes on wherever that is loaded."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ...comm import Communicator
from ...errors import InvalidArgument
from .folder import complete_in, number_of
from .manifest import MANIFEST, Manifest


@dataclass
class Run:
    """What a Snapshot knows of its run."""

    id: str | None = None  # None until it has saved or loaded
    damaged: set[str] = field(default_factory=set)  # the snapshots that load() has passed over

    def share(self, comm: Communicator) -> None:
        """Tells the id to the ranks that have joined. Collective."""
        self.id = next((each for each in comm.allgather_object(self.id) if each is not None), None)

    def begin(self, comm: Communicator) -> bool:
        """Draws an id unless some rank has one, and returns whether it did. Collective."""
        self.share(comm)
        if is_new := self.id is None:
            self.id = comm.broadcast_object(os.urandom(8).hex())
        return is_new


class SeveralRuns(InvalidArgument):
    """Nothing tells which of a directory's runs is to go on."""


def runs_in(folder: Path) -> dict[str, str]:
    """The run of each complete snapshot whose manifest can be read, by the snapshot's name."""
    runs = {}
    for name in complete_in(folder):
        with suppress(InvalidArgument):
            runs[name] = Manifest.parse(folder / name / MANIFEST).run
    return runs


def of_other_runs(folder: Path, runs: Mapping[str, str], own: str | None) -> set[str]:
    """The snapshots among `runs` that the run `own` must not load. Raises SeveralRuns."""
    if own in runs.values():
        return {name for name, run in runs.items() if run != own}
    newest = {runs[name]: name for name in sorted(runs, key=lambda name: (number_of(name), name))}
    if len(newest) > 1:
        raise SeveralRuns(
            f"Snapshot: {folder} has snapshots of {len(newest)} runs, which end with {', '.join(newest.values())}; "
            "move those of all runs but one to another directory, or pass one snapshot's folder as the directory"
        )
    return set()
