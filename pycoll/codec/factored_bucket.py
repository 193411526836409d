"""One rank's arithmetic for a gradient bucket under PowerSGD(bits=...). low_rank.py does the communication.

A matrix M is transposed if needed so that it has at least as many rows as columns, and is approximated as Q.T @ P. Both
factors have `rank` rows: P (the short factor) has orthonormal rows, and Q (the long factor) has rows as long as M's
longer side. Each rank-one component thus fills codec blocks of its own, and is quantized as finely as the others,
however small it is. If components are interleaved, training ends at a much higher loss.

Each matrix takes four products. csrc/kernels/low_rank.h does the rest for the whole bucket.
"""

from collections.abc import Sequence
from typing import Any

from .. import _core
from .host_products import HostProducts, MatrixLayout
from .matrices import empty, is_on_host, zeros

#: How the residual is updated: in direct calls, and by optimizers and hooks. See docs/internals/compression.md.
FIRST_RULE, LATEST_RULE = 1, 2
_SEED_MODULUS = 2**31 - 1


class FactorPlan:
    """The kernels of a bucket and the layout of its arrays, which serve all its steps. It holds no array.

    shapes: for each matrix its rows, its columns, the rank of its factors, and its first element in the residual.
    count: the number of elements that the flat residual has or would have.
    rule: how the residual is updated, FIRST_RULE or LATEST_RULE.
    encoders: the number of ranks that encode a contribution to each sum.
    """

    def __init__(
        self, shapes: Sequence[tuple[int, int, int, int]], count: int, rule: int, bound: float, seed: int, encoders: int
    ) -> None:
        # Two ranks encode a value only once, and there a pretrained model trains better with all errors fed back.
        keeps_errors = rule == FIRST_RULE or encoders <= 2
        self.kernels = _core.LowRank(shapes, count, rule == FIRST_RULE, bound, seed % _SEED_MODULUS, keeps_errors)
        self.layouts = [MatrixLayout(*shape, *at) for shape, at in zip(shapes, self.kernels.offsets(), strict=True)]
        self.short_count, self.long_count, self.system_count, self.work_count = self.kernels.counts()


class FactoredBucket:
    """Computes the low-rank factors of a bucket. Call make_short(), make_long() and finish() once each, in order.

    gradients, outs: for each matrix of the plan, a contiguous array, and one for the result.
    residual: the flat error-feedback residual, or None.
    """

    def __init__(self, plan: FactorPlan, gradients: Sequence[Any], outs: Sequence[Any], residual: Any) -> None:
        self._plan, self._gradients, self._outs, self._residual = plan, gradients, outs, residual
        self._workspace = work = empty(gradients[0], plan.work_count)
        self._products = HostProducts(plan.layouts) if is_on_host(work) else plan.kernels
        new = zeros if is_on_host(work) else empty  # A GPU's products write every element.
        # make_long() may run on another stream, whose memory torch would reuse without waiting for finish().
        self._short_factors, self._bases = new(work, plan.short_count), empty(work, plan.short_count)
        self._long_factors, self._means = new(work, plan.long_count), new(work, plan.long_count)
        self._errors = zeros(work, plan.long_count)

    def make_short(self, guesses: Sequence[Any]) -> Any:
        """Adds the gradients to the residual. Returns this rank's short factors, which are to be averaged in place.

        guesses: for each matrix, where the power iteration starts, from the last finish(), or None. Processes may have
            different guesses, and still get the same result.
        """
        plan, work = self._plan, self._workspace
        pairs = zip(guesses, plan.layouts, strict=True)
        new = [empty(work, layout.rank, layout.length) if guess is None else None for guess, layout in pairs]
        plan.kernels.add_gradients(work, self._gradients, self._residual, new)
        guesses = [first if guess is None else guess for guess, first in zip(guesses, new, strict=True)]
        self._products.multiply_short(work, self._gradients, self._residual, guesses, self._short_factors)
        plan.kernels.scale_short(work, self._short_factors)
        return self._short_factors

    def make_long(self) -> tuple[Any, Any, Any]:
        """Returns this rank's long factors, a zeroed array for their encoding error, and an array for their mean."""
        plan, work = self._plan, self._workspace
        projectors, systems = empty(work, plan.short_count), empty(work, plan.system_count, dtype="float64")
        plan.kernels.orthonormalize(work, self._short_factors, self._bases, projectors, systems)
        self._products.multiply_long(work, self._gradients, self._residual, projectors, self._long_factors)
        return self._long_factors, self._errors, self._means

    def finish(self, multiple: int) -> list[Any]:
        """Writes that multiple of the results, and updates the residual.

        Returns each matrix's starting guess for the next power iteration.
        """
        plan, work = self._plan, self._workspace
        plan.kernels.round_long(work, self._long_factors, self._errors, self._means)
        rounded_means, corrections = self._errors, self._long_factors
        self._products.multiply_results(
            work, self._outs, self._residual, self._bases, rounded_means, corrections, multiple
        )
        plan.kernels.make_guesses(work, self._means, self._residual)
        return [layout.long_in(self._means) for layout in plan.layouts]
