"""Identifies a snapshot's training run, which begins with a first save(), and continues in any job that loads it."""

import os
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import torch

from ...comm import Communicator
from ...errors import InvalidArgument
from .folder import complete_in, number_of
from .manifest import MANIFEST, Manifest


@dataclass
class Run:
    """The id and the progress of the training run that a Snapshot saves."""

    id: str | None = None  # None until it has saved or loaded
    step: int = 0  # the step that it has saved or loaded last
    damaged: set[str] = field(default_factory=set)  # the snapshots that load() has passed over
    infinite_since: int | None = None  # the first step of the latest snapshots that have infinities and no NaN

    def share(self, comm: Communicator) -> None:
        """Copies the run's id and `infinite_since` to the ranks that have none, such as new members. Collective."""
        gathered = comm.allgather_object((self.id, self.infinite_since))
        self.id, self.infinite_since = next((each for each in gathered if each[0] is not None), gathered[0])

    def begin(self, comm: Communicator) -> bool:
        """Draws an id unless some rank has one, and returns whether it did. Collective."""
        self.share(comm)
        if is_new := self.id is None:
            self.id = comm.broadcast_object(os.urandom(8).hex())
        return is_new

    def arrive(self, step: int, model: object, directory: Path) -> None:
        """Records the step that is being saved or was loaded.

        A new Snapshot continues the run of an earlier one with the same model and directory, if its first step is
        later.
        """
        self.step = step
        if isinstance(model, torch.nn.Module):
            earlier = _runs.setdefault(model, {}).get(directory)
            if self.id is None and earlier and earlier.step < step:
                self.id, self.damaged, self.infinite_since = earlier.id, earlier.damaged, earlier.infinite_since
            _runs[model][directory] = self

    def diverged_weight(self, step: int, found: Sequence[tuple[str, str]]) -> str:
        """Returns the name of a weight that shows divergence at this step, or "".

        found: each rank's result of first_not_finite(). An overflow turns into NaN within a few steps, so infinities
        that persist without NaN count as intended mask values.
        """
        with_nan, infinite = (next(filter(None, names), "") for names in zip(*found, strict=True))
        if with_nan or not infinite:
            self.infinite_since = None
            return with_nan
        if self.infinite_since is None:
            self.infinite_since = step
        return infinite if step == self.infinite_since else ""


_runs: weakref.WeakKeyDictionary[torch.nn.Module, dict[Path, Run]] = weakref.WeakKeyDictionary()


class SeveralRuns(InvalidArgument):
    """A directory has snapshots of several runs, and nothing tells which one to resume."""


def runs_in(folder: Path) -> dict[str, str]:
    """Returns the run id of each complete snapshot whose manifest can be read, by the snapshot's name."""
    runs = {}
    for name in complete_in(folder):
        with suppress(InvalidArgument):
            runs[name] = Manifest.parse(folder / name / MANIFEST).run
    return runs


def of_other_runs(folder: Path, runs: Mapping[str, str], own: str | None) -> set[str]:
    """Returns the snapshots among `runs` that the run `own` must not load. Raises SeveralRuns."""
    if own in runs.values():
        return {name for name, run in runs.items() if run != own}
    newest = {runs[name]: name for name in sorted(runs, key=lambda name: (number_of(name), name))}
    if len(newest) > 1:
        raise SeveralRuns(
            f"Snapshot: {folder} has snapshots of {len(newest)} runs, which end with {', '.join(newest.values())}; "
            "move those of all runs but one to another directory, or pass one snapshot's folder as the directory"
        )
    return set()
