"""How SparseLoCo turns the mean pseudo-gradient into an outer step.

In each round, a rank decays its residual, adds its pseudo-gradient, and sends the largest entries of each tile. Then
each block M of the averaged matrices becomes a * M + b * |M| * O, where O is M orthogonalized as in Muon and scaled to
a Frobenius norm of 1. The outer optimizer applies the result. The orthogonalization is not in the paper.

A few directions of high curvature make up much of the mean, and overshoot if they are amplified. In all others the
ranks' noise cancels, so there the mean is too short. An orthogonalized copy lengthens those. The mean itself is added
too, because fine-tuning makes most of its progress in a few directions, which orthogonalization alone would shrink.

The gains a and b are proportional to `orthogonal_gain`. With its default of 4, and P ranks or sites (at most 16):

    inner optimizer           a     b               factor for vectors   steps for the residual to shrink by `decay`
    torch.optim.SGD           0.5   1               1                    128
    others, up to 4 ranks     1     1.8 + 0.3 P     1.5                  16
    others, on more ranks     1     2 sqrt(P) - 1   1.5                  16

The residual never shrinks by more than `decay` in one round. Rows, columns and vectors that hold only weight decay get
no gain, so with a sparse codec they decay more slowly than in dense training. A zero weight gets no orthogonalized
update until some rank has sent a change of it. A matrix whose zeros all ranks change, such as LoRA's, is exempt.

Blocks have a bounded size, so the cost is linear in the model's size, embedding tables included. Every rank
orthogonalizes all blocks itself, because dividing the work would send dense results over the slow link. Models can
therefore differ in their last bits if CPUs or thread counts differ, which the replica check repairs.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from ...training.state.state_dicts import Entries
from ..orthogonal import add_orthogonalized_, is_matrix
from .flat import Flat
from .rounds import Rounds

DECAY_STEPS = 16  # Except with SGD, the residual shrinks by `decay` in so many steps.
_RULE_VERSION = 3  # The version of the entry "update_rule" in a state dict.
_FEW_RANKS, _MANY_RANKS = 4, 16  # Between these the gain grows with the root, which is the range that was measured.
_MIN_ROW_LENGTH, _MIN_ROW_ENTRIES = 32, 3  # In a shorter or emptier row, all signs may agree by chance.
# Parameters of one shape are stacked up to so many elements. On the CPU, copying more would cost more than it saves.
_CPU_STACK, _GPU_STACK = 1 << 16, 1 << 25


class _Gains(NamedTuple):
    """The factors by which SparseLoCo scales the mean pseudo-gradient before the outer step.

    mean: the factor of a matrix itself, as a fraction of `orthogonal_gain`.
    orthogonal: the factor of its orthogonalized copy, as a fraction of `orthogonal_gain`.
    vectors: the factor of parameters that are not matrices.
    decay_steps: the number of steps in which the residual shrinks by `decay`.
    """

    mean: float
    orthogonal: float
    vectors: float
    decay_steps: int


class UpdateRule:
    """Scales and orthogonalizes the mean pseudo-gradient before the outer optimizer's step.

    inner: the wrapped optimizer.
    ranks: the number of ranks at the start of the run. It is saved and never updated, because all ranks must use the
        same number, and they learn of a membership change at different times.
    """

    def __init__(self, rounds: Rounds, inner: torch.optim.Optimizer, ranks: int) -> None:
        self._rounds, self._is_sgd = rounds, isinstance(inner, torch.optim.SGD)
        self.ranks = ranks

    @property
    def fills_zeros(self) -> bool:
        """Whether the outer update can be nonzero where the mean pseudo-gradient is zero, by orthogonalization."""
        return self._rounds.orthogonal_gain is not None

    @property
    def decay(self) -> float:
        """The factor by which the error feedback residual is multiplied at each synchronization."""
        if self._rounds.orthogonal_gain is None:
            return self._rounds.decay
        return self._rounds.decay ** min(1, self._rounds.sync_every / self._gains().decay_steps)

    def scale_(self, mean: torch.Tensor, shared: torch.Tensor, flat: Flat, unmasked: Collection[int]) -> None:
        """Turns the mean pseudo-gradient, in place, into the outer optimizer's gradient.

        shared: the global parameters, as a flat tensor.
        unmasked: the indices of the parameters whose zero weights are known to be trained, not pruned.
        """
        gain, gains = self._rounds.orthogonal_gain, self._gains()
        if gain is None:
            return
        stack_elements = _GPU_STACK if mean.is_cuda else _CPU_STACK
        batch_elements = max(1 << 20, flat.count // 32, stack_elements)
        changes, values = flat.split(mean), flat.split(shared)
        for indices in _stacks(flat.shapes, unmasked, stack_elements):
            parts = [changes[i] for i in indices]
            change, weights = _stacked(parts), _stacked([values[i] for i in indices])
            are_matrices = is_matrix(parts[0])
            with _excluding_untrained(change, weights, keeps_zeros=are_matrices and indices[0] not in unmasked):
                del weights
                if are_matrices:
                    add_orthogonalized_(change, gain * gains.mean, gain * gains.orthogonal, batch_elements)
                else:
                    change.mul_(gains.vectors)
            if len(parts) > 1:
                torch._foreach_copy_(parts, change.view(-1, *parts[0].shape).unbind())

    def _gains(self) -> _Gains:
        # SGD is linear in the gradient, so the mean of its steps is already as long as a dense step.
        if self._is_sgd:
            return _Gains(mean=0.125, orthogonal=0.25, vectors=1.0, decay_steps=128)
        # Adam-like methods divide by a rank's own noise, so their mean shrinks with the root of the number of ranks.
        total = math.sqrt(min(max(self.ranks, _FEW_RANKS), _MANY_RANKS) / _FEW_RANKS)
        # On two ranks the whole gain overshoots at a tuned learning rate, while half of it is too short to fine-tune.
        share = 1 - 0.1 * max(_FEW_RANKS - self.ranks, 0)
        return _Gains(mean=0.25, orthogonal=share * (total - 0.25), vectors=1.5, decay_steps=DECAY_STEPS)

    def state_dict(self) -> dict[str, int]:
        """Returns the state that lets a resumed run continue with the same gains."""
        return {"rule": _RULE_VERSION, "ranks": self.ranks}

    def check(self, saved: Entries) -> None:
        """Raises InvalidArgument for a damaged state_dict()."""
        saved.whole("ranks")
        if saved.whole("rule") != _RULE_VERSION:
            raise saved.wrong("rule", f"1 to {_RULE_VERSION}")

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.ranks = state["ranks"]


def _stacks(shapes: Sequence[torch.Size], unmasked: Collection[int], elements: int) -> Iterator[list[int]]:
    """Yields the indices of parameters that are treated alike: one, or several with at most so many elements."""
    kinds: dict[tuple[torch.Size, bool], list[int]] = {}
    for i, shape in enumerate(shapes):
        if shape.numel():
            kinds.setdefault((shape, i in unmasked), []).append(i)
    for (shape, _), indices in kinds.items():
        size = max(1, elements // shape.numel())
        yield from (indices[first : first + size] for first in range(0, len(indices), size))


def _stacked(tensors: list[torch.Tensor]) -> torch.Tensor:
    """Returns tensors of one shape as a stack of matrices, a vector as one row. A single tensor is not copied."""
    rows = len(tensors[0]) if is_matrix(tensors[0]) else 1
    return (torch.stack(tensors) if len(tensors) > 1 else tensors[0]).view(len(tensors), rows, -1)


@contextmanager
def _excluding_untrained(change: torch.Tensor, weights: torch.Tensor, *, keeps_zeros: bool) -> Iterator[None]:
    """Keeps the gain from those parts of a stack of pseudo-gradients that no gradient has reached.

    Rows and columns that hold only weight decay are zero inside the context. They are recognized by all their nonzero
    entries having their weights' signs. Examples are an idle expert and the embedding of an unseen token.

    keeps_zeros: on exit, `change` is zero wherever both it and `weights` were zero on entry. Orthogonalization fills in
        such elements, but they may be pruned weights, which must stay zero.
    """
    is_entry, is_zero = change != 0, weights == 0
    is_learned = (change.signbit() != weights.signbit()).logical_or_(is_zero).logical_and_(is_entry)
    is_masked = is_zero.logical_and_(~is_entry) if keeps_zeros and is_zero.any() else None
    kept = []
    for lines, entries, learned in (change, is_entry, is_learned), (change.mT, is_entry.mT, is_learned.mT):
        if lines.shape[-1] >= _MIN_ROW_LENGTH and len(found := (~learned.any(-1)).nonzero()):
            at = found[entries[found.unbind(1)].count_nonzero(1) >= _MIN_ROW_ENTRIES].unbind(1)
            kept.append((lines, at, lines[at]))
            lines[at] = 0
    del weights, is_entry, is_zero, is_learned, entries, learned
    yield
    if is_masked is not None:
        change.masked_fill_(is_masked, 0)
    for lines, at, values in kept:
        lines[at] += values
