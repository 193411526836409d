"""How a residual is added to the next gradient. csrc/kernels/feedback_rule.h has the arithmetic.

A hook cannot see that the script skips, clips or discards a gradient. So a quantizer's encoder clears a residual that
is much longer than the new gradient, which can only be the error of a far larger one.
"""

from __future__ import annotations

from typing import NamedTuple

from ..codec import Codec, Elias

# From two bits on, ordinary gradients leave far shorter residuals than these.
_BOUND, _FINE_BOUND = 2.0, 0.25  # The second is for eight bits and more.
_SAMPLE = 4096  # So many elements show a codec's bits.


class Weights(NamedTuple):
    """Elias at two bits encodes lead * gradient + feed * residual, and the rest stays in the residual.

    Its values decode low, which delays a tenth of each gradient, and the lead makes up for that. Feeding back only a
    part of the residual spreads each error over more steps, so that it inflates Adam's second moment less.
    """

    lead: float = 1.1
    feed: float = 0.25


PLAIN_WEIGHTS = Weights(1.0, 1.0)  # Checkpoints that name none were trained with these.


class FeedbackRule(NamedTuple):
    """bound: a residual is cleared where it is more than so many times as long as the gradient. 0 means never."""

    bound: float = 0.0
    lead: float = 1.0
    feed: float = 1.0


def is_quantizer(codec: Codec) -> bool:
    """False for sparse and low-rank codecs, whose residual is rightly much longer than a gradient."""
    return not (codec.is_sparse or codec.needs_matrices)


def rule_for(codec: Codec, weights: Weights) -> FeedbackRule:
    if codec.is_lossless or not is_quantizer(codec):
        return FeedbackRule()
    if (
        isinstance(codec, Elias) and not codec.wants_rotation
    ):  # Each further bit halves the step, and with it the delay.
        return FeedbackRule(_BOUND, 1 + (weights.lead - 1) * 2 ** (2 - codec.bits), weights.feed)
    is_fine = codec.encodes_alone and codec.core.most_bytes(_SAMPLE) >= _SAMPLE
    return FeedbackRule(_FINE_BOUND if is_fine else _BOUND)
