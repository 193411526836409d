"""How SparseLoCo turns the mean pseudo-gradient into an outer step. docs/local-sgd.md has the formula.

A few directions of high curvature make up much of the mean, and overshoot if they are amplified. In all others the
ranks' noise cancels, so there the mean is too short. An orthogonalized copy lengthens those. The mean itself is added
too, because fine-tuning makes most of its progress in a few directions, which orthogonalization alone would shrink.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import torch

from ...messages.state_dicts import Entries
from ..orthogonal import add_orthogonalized_, is_matrix, orthogonalize_
from .flat import Flat
from .rounds import Rounds

_RULE = 2  # Rule 1 orthogonalizes whole matrices and decays once a round. States before layout 4 continue by it.
_FEW_RANKS, _MANY_RANKS = 4, 16  # The gain grows between these, which is the range that was measured.


class _Gains(NamedTuple):
    """mean, orthogonal: fractions of `orthogonal_gain`. decay_steps: the residual shrinks by `decay` in so many."""

    mean: float
    orthogonal: float
    vectors: float
    decay_steps: int


class UpdateRule:
    """inner: the wrapped optimizer.

    ranks: the number at the start of the run. It is saved and never updated, because all ranks must use the same one,
    and they learn of a membership change at different times.
    """

    def __init__(self, rounds: Rounds, inner: torch.optim.Optimizer, ranks: int) -> None:
        self._how, self._is_sgd = rounds, isinstance(inner, torch.optim.SGD)
        self._rule, self._ranks = _RULE, ranks

    @property
    def decay(self) -> float:
        """The fraction of the residual that is left in the next round."""
        if self._rule == 1 or self._how.orthogonal_gain is None:
            return self._how.decay
        return self._how.decay ** min(1, self._how.sync_every / self._gains().decay_steps)

    def scale_(self, mean: torch.Tensor, flat: Flat) -> None:
        """Turns the mean pseudo-gradient of these parameters into the outer optimizer's gradient."""
        gain, gains = self._how.orthogonal_gain, self._gains()
        if gain is None:
            return
        if self._rule == 1:
            orthogonalize_(mean, flat.shapes, gain)
            return
        batch_elements = max(1 << 20, flat.count // 32)
        for part in flat.split(mean):
            if is_matrix(part):
                add_orthogonalized_(part, gain * gains.mean, gain * gains.orthogonal, batch_elements)
            else:
                part.mul_(gains.vectors)

    def _gains(self) -> _Gains:
        # SGD is linear in the gradient, so the mean of its steps is already as long as a dense step.
        if self._is_sgd:
            return _Gains(mean=0.125, orthogonal=0.25, vectors=1.0, decay_steps=128)
        # Adam and its kin divide by a rank's own noise, so their mean shrinks with the root of the number of ranks.
        total = math.sqrt(min(max(self._ranks, _FEW_RANKS), _MANY_RANKS) / _FEW_RANKS)
        return _Gains(mean=0.25, orthogonal=total - 0.25, vectors=1.5, decay_steps=16)

    def state_dict(self) -> dict[str, int]:
        """What lets a resumed run continue by the same rule."""
        return {"rule": self._rule, "ranks": self._ranks}

    def check(self, saved: Entries) -> None:
        """Raises InvalidArgument for a damaged state_dict()."""
        saved.whole("ranks")
        if not 1 <= saved.whole("rule") <= _RULE:
            raise saved.wrong("rule", f"1 to {_RULE}")

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """state: None for layouts before 4."""
        self._rule, self._ranks = (state["rule"], state["ranks"]) if state else (1, self._ranks)
