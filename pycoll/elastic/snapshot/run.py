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
        """Copies the run's id and `infinite_since` from the first rank that has an id to all ranks. Collective.

        Ranks that have just joined have no id yet.
        """
        gathered = comm.allgather_object((self.id, self.infinite_since))
        self.id, self.infinite_since = next((each for each in gathered if each[0] is not None), gathered[0])

    def begin(self, comm: Communicator) -> bool:
        """Gives the run a random id unless some rank has an id already. Returns whether the id is new. Collective."""
        self.share(comm)
        if is_new := self.id is None:
            self.id = comm.broadcast_object(os.urandom(8).hex())
        return is_new

    def arrive(self, step: int, model: object, directory: Path) -> None:
        """Records the step that is being saved or was loaded.

        If this Run has no id yet, it continues the run of an earlier Snapshot object with the same model and directory,
        provided that `step` is later than that run's last step.
        """
        self.step = step
        if isinstance(model, torch.nn.Module):
            earlier = _runs_by_model.setdefault(model, {}).get(directory)
            if self.id is None and earlier and earlier.step < step:
                self.id, self.damaged, self.infinite_since = earlier.id, earlier.damaged, earlier.infinite_since
            _runs_by_model[model][directory] = self

    def diverged_weight(self, step: int, found: Sequence[tuple[str, str]]) -> str:
        """Returns the name of a weight that shows that training has diverged at `step`, or "" if there is none.

        NaN always counts. Infinities count only at the first step at which they are seen. An overflow soon turns into
        NaN, so infinities that remain without NaN are taken as intended, as in an attention mask.

        found: each rank's result of first_not_finite().
        """
        with_nan, infinite = (next(filter(None, names), "") for names in zip(*found, strict=True))
        if with_nan or not infinite:
            self.infinite_since = None
            return with_nan
        if self.infinite_since is None:
            self.infinite_since = step
        return infinite if step == self.infinite_since else ""


_runs_by_model: weakref.WeakKeyDictionary[torch.nn.Module, dict[Path, Run]] = weakref.WeakKeyDictionary()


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
    """Returns the names of the snapshots that belong to other training runs than the one with the id `own`.

    runs: each snapshot's run id, by the snapshot's name.

    If no snapshot belongs to `own`, the result is empty, or SeveralRuns is raised if they belong to more than one run.
    """
    if own in runs.values():
        return {name for name, run in runs.items() if run != own}
    newest = {runs[name]: name for name in sorted(runs, key=lambda name: (number_of(name), name))}
    if len(newest) > 1:
        raise SeveralRuns(
            f"Snapshot: {folder} has snapshots of {len(newest)} runs, which end with {', '.join(newest.values())}; "
            "move those of all runs but one to another directory, or pass one snapshot's folder as the directory"
        )
    return set()
