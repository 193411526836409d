"""Restarts a parameter's synchronization from its current value when the script replaces or freezes it.

A rank resets its own copy of the global parameters at once, so that its next pseudo-gradient holds only training
progress. It tells the other ranks by a flag in the all-reduce that compares optimizer options. Only then do ranks
compare hashes, and average the parameters that differ.
"""

import hashlib
from collections.abc import Collection
from typing import Any

import torch

from ...base.logger import log
from ...comm import Communicator
from ...training.state.state_dicts import Entries
from .edits import EditWatch
from .flat import Flat

_SAVED_SETS = ("replaced", "changed", "deferred", "frozen", "pinned", "stale")
_WARN_AFTER_AVERAGES = 5  # So many uncompressed averages cause a warning.


class Resets:
    """Resets one fragment's global parameters when the script replaces or freezes the model's parameters.

    flat: the fragment's parameters, which are identified by their index in it.
    shared: the global (last synchronized) parameters, as a flat tensor.
    outer_optimizer: the optimizer that steps `shared`.
    round_length: the number of steps between synchronizations.
    """

    def __init__(
        self,
        flat: Flat,
        shared: torch.Tensor,
        outer_optimizer: torch.optim.Optimizer,
        residual: torch.Tensor | None,
        round_length: int,
    ) -> None:
        self._flat, self._global_parameters, self._outer_optimizer, self._residual = (
            flat,
            shared,
            outer_optimizer,
            residual,
        )
        self.watch = EditWatch(flat, shared, round_length)
        self.replaced: set[int] = set()  # These got new values since the last reconcile().
        self.changed: set[int] = set()  # These were replaced, frozen or unfrozen since then.
        self.deferred: set[int] = set()  # These were replaced, and are reset in the next step that has a gradient.
        self.frozen: set[int] = set()
        self.pinned: set[int] = set()  # These are frozen, and no other rank is known to train them.
        self.stale: set[int] = set()  # For these, the mean in flight belongs to former values.
        self.is_due = False  # Some rank has announced a change.
        self._in_flight, self._uncompressed_average_count = False, 0

    def follow_edits(self, *, is_step: bool, is_idle: bool = False, is_local: bool = False) -> None:
        """Resets the global value of each parameter that the script has replaced.

        is_idle: the step has no gradients. A script that edits parameters before every such step is training them
        itself, so its edits count as progress and cause no reset.
        is_local: the step neither launches nor merges a fragment, so a reset may be left to the next one.
        """
        self.deferred |= self.watch.accept(self.pinned, is_step=is_step, may_be_late=is_local and not is_idle)
        if self.deferred and not (is_idle and self.watch.was_edited):
            self.replace(self.deferred)
            self.deferred = set()

    def replace(self, indices: set[int]) -> None:
        """Makes the model's values of these parameters the global ones."""
        self._reset(indices)
        self.replaced |= indices

    def follow_freezes(self, *, is_step: bool) -> None:
        """Excludes newly frozen parameters from the outer step, and includes unfrozen ones again."""
        frozen = self.watch.frozen(is_step=is_step)
        if frozen != self.frozen:
            self._reset(frozen - self.frozen)
            self.changed |= frozen ^ self.frozen
            self.pinned = (self.pinned & frozen) | (frozen - self.frozen)
            self.frozen = frozen

    def on_launch(self) -> None:
        """Records that the pseudo-gradient's all-reduce has started. It owns the residual until on_arrival()."""
        self._in_flight, self.deferred = True, set()
        # Other ranks may still train the former values, whose mean must not move new values that are unchanged.
        if self.replaced:
            shared, own = self._flat.split(self._global_parameters), self._flat.tensors()
            self.stale = {i for i in self.replaced if torch.equal(own[i], shared[i].to(own[i]))}

    def on_arrival(self, mean: torch.Tensor) -> set[int]:
        """Zeroes the mean pseudo-gradient and the residual of parameters that must not move, and returns their indices.

        These are the parameters that are frozen, or whose mean was computed for values that have been replaced.
        """
        held = self.pinned | self.stale
        self._in_flight, self.stale = False, set()
        self._zero([mean, self._residual], held)
        return held

    def reconcile(self, comm: Communicator) -> None:
        """Makes the global parameters equal on all ranks again, after some were replaced or frozen. Collective.

        A parameter gets the mean over the ranks that have replaced it, or over all ranks if none has.
        """
        every = comm.allgather_object((sorted(self.changed), sorted(self.replaced), sorted(self.frozen)))
        changed, replaced, frozen = ([set(each) for each in column] for column in zip(*every, strict=True))
        indices, self.pinned = sorted(set.union(*changed)), set.intersection(*frozen)
        parts = [self._flat.split(array) for array in (self._global_parameters, *self._outer_optimizer_state())]
        hashes = comm.allgather_object([(i in self.stale, [_hash(each[i]) for each in parts]) for i in indices])
        unequal = [i for n, i in enumerate(indices) if any(each[n] != hashes[0][n] for each in hashes)]
        if unequal:
            self._average(comm, unequal, set.union(*replaced) - self.replaced)
        self.changed, self.replaced, self.is_due = set(), set(), False

    def _average(self, comm: Communicator, indices: list[int], foreign: set[int]) -> None:
        """Averages the global parameters with these indices over ranks, uncompressed.

        foreign: the indices that only other ranks have replaced. This rank's values do not count in their mean.
        """
        shared, own = self._flat.split(self._global_parameters), self._flat.tensors()
        # The weights travel with the values, so that the mean is right even if a rank is lost meanwhile.
        weights = self._global_parameters.new_tensor([i not in foreign for i in indices])
        sums = torch.cat([*(shared[i].flatten() for i in indices), weights])
        *parts, weights = sums.split([*(shared[i].numel() for i in indices), len(indices)])
        for i, part in zip(indices, parts, strict=True):
            if i in foreign:
                part.zero_()
        comm.allreduce(sums)
        for i, part, weight in zip(indices, parts, weights.tolist(), strict=True):
            if weight:
                mean = part.div_(weight).view(shared[i].shape)
                if i in foreign or i in self.pinned:
                    own[i].copy_(mean)
                else:  # The rank keeps its progress since the reset.
                    own[i].sub_(shared[i].to(own[i])).add_(mean.to(own[i]))
                shared[i].copy_(mean)
        self._clear_history(indices)
        self._uncompressed_average_count += 1
        if self._uncompressed_average_count == _WARN_AFTER_AVERAGES and comm.rank == 0:
            log.warning(
                "parameters were replaced or frozen in %d rounds, and each time averaged without the codec and the "
                "outer optimizer (see docs/systems/local-sgd.md)",
                _WARN_AFTER_AVERAGES,
            )

    def _reset(self, indices: set[int]) -> None:
        self._flat.read_into(self._global_parameters, indices)
        self._clear_history(indices)
        self.changed |= indices

    def _clear_history(self, indices: Collection[int]) -> None:
        """Discards these parameters' outer momentum, residuals and mean in flight, which belong to former values."""
        self._zero([*self._outer_optimizer_state(), None if self._in_flight else self._residual], indices)
        if self._in_flight:
            self.stale.update(indices)

    def _outer_optimizer_state(self) -> list[torch.Tensor]:
        state = self._outer_optimizer.state.get(self._global_parameters, {})
        return [
            each for each in state.values() if torch.is_tensor(each) and each.shape == self._global_parameters.shape
        ]

    def _zero(self, arrays: list[torch.Tensor | None], indices: Collection[int]) -> None:
        for parts in (self._flat.split(array) for array in arrays if indices and array is not None):
            for i in indices:
                parts[i].zero_()

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's record of replaced and frozen parameters, with the state of its EditWatch."""
        self.deferred |= self.watch.found_late()
        return {
            **{key: sorted(getattr(self, key)) for key in _SAVED_SETS},
            "is_due": self.is_due,
            **self.watch.state_dict(),
        }

    def check(self, saved: Entries) -> None:
        """Raises InvalidArgument for a damaged state_dict()."""
        for key in _SAVED_SETS:
            saved.wholes(key, len(self._flat.parameters))
        saved.flag("is_due")
        self.watch.check(saved)

    def load_state_dict(self, state: dict[str, Any], *, in_flight: bool) -> None:
        for key in _SAVED_SETS:
            setattr(self, key, set(state[key]))
        self.is_due, self._in_flight = bool(state["is_due"]), in_flight
        self.watch.load_state_dict(state)


def _hash(tensor: torch.Tensor) -> bytes:
    return hashlib.sha256(tensor.flatten().cpu().numpy().data).digest()[:8]
