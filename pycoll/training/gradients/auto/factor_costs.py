"""Estimates for codec="auto" whether low-rank codecs suit a model, and their traffic and compute time."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from ....codec.low_rank import NARROW_CODEC, bits_of, rank_within
from ....codec.parse import named
from .candidates import FACTORED, factors_suit, typical_shape
from .device_costs import factor_seconds

_SAMPLED_MATRICES, _SAMPLE_SIZE = 8, 128


class FactorCosts(NamedTuple):
    """The traffic and the compute time that each low-rank codec would cost for a model.

    bits: by codec, the bits per compressed element.
    seconds: by codec, this rank's compute time per step.
    are_allowed: codec="auto" may choose these codecs.
    movement: the largest change of the weight matrices in one step, relative to their norm (the median over sampled
        matrices).
    """

    bits: dict[str, float]
    seconds: dict[str, float]
    are_allowed: bool
    movement: float


class FactorWatch:
    """Estimates the costs of low-rank codecs for a model, and tracks how fast its weight matrices change."""

    def __init__(self) -> None:
        self._seconds: dict[tuple[Any, ...], float] = {}  # for each element, by codec and shape
        self._sampled_weights: Any = None
        self._movement: Any = None  # It stays on the device until costs() reads it.

    def note_step(self, matrices: Sequence[Any]) -> None:
        """Samples a few weights, and records how much they changed since the last call. It does not wait for a GPU."""
        import torch

        from ..layout import is_dense

        chosen = [each.detach() for each in matrices[:: max(len(matrices) // _SAMPLED_MATRICES, 1)] if is_dense(each)]
        if not chosen:
            return
        rows = [
            each.as_strided((_SAMPLE_SIZE,), ((each.numel() - 1) // (_SAMPLE_SIZE - 1),)).float() for each in chosen
        ]
        before, self._sampled_weights = self._sampled_weights, torch.stack([row.to(rows[0].device) for row in rows])
        if before is not None and before.shape == self._sampled_weights.shape:
            moved = ((self._sampled_weights - before).norm(dim=1) / before.norm(dim=1)).nanmedian()
            self._movement = moved if self._movement is None else torch.fmax(self._movement, moved)

    def costs(self, matrices: Sequence[Any], *, are_used: bool) -> FactorCosts | None:
        """Returns the costs of low-rank codecs, or None (on all ranks) if the matrices' shapes rule them out.

        are_used: a low-rank codec is already in use, perhaps from a checkpoint, so costs are returned whatever the
            shapes.
        """
        if not matrices:
            return None
        from ....runtime.torch_internals.module_hooks import has_gradient_hook
        from ..layout import stored_shape
        from ..zero_weights import ZeroWeights

        shapes = [stored_shape(matrix) for matrix in matrices]
        if not (are_used or factors_suit(shapes)):
            return None
        unmasked = [shape for shape, zeros in zip(shapes, ZeroWeights().of(matrices), strict=True) if not zeros.is_mask]
        count, typical = sum(map(math.prod, shapes)), typical_shape(shapes)
        bits, seconds = {}, {}
        for name in FACTORED:
            budget = named(name).bits
            factored = [shape for shape in unmasked if rank_within(budget, shape)]
            elements = sum(map(math.prod, factored))
            bits[name] = (
                sum(bits_of(budget, each) for each in factored) + NARROW_CODEC.bits * (count - elements)
            ) / count
            if (name, typical) not in self._seconds:
                self._seconds[name, typical] = factor_seconds(matrices[0], typical, rank_within(budget, typical))
            seconds[name] = elements * self._seconds[name, typical]
        # A hook may clear some elements of a gradient, which factors would fill in.
        are_allowed = factors_suit(unmasked) and not any(map(has_gradient_hook, matrices))
        movement = math.nan if self._movement is None else float(self._movement)
        return FactorCosts(bits, seconds, are_allowed, movement if movement > 0 else math.inf)
