"""How a residual is added to the next gradient. csrc/kernels/feedback_rule.h has the arithmetic.

A hook cannot see that the script skips, clips or discards a gradient. So a quantizer's encoder clears a residual whose
norm is much larger than the new gradient's: it can only be the error of an earlier, far larger gradient.
"""

from typing import Any, NamedTuple

from ...codec import Codec, Elias, Fp8
from ...codec.factored_bucket import LATEST_RULE
from ...codec.feedback import Feedback
from .compression import COMPRESSED_TYPES, Compression

# From two bits on, ordinary gradients leave far shorter residuals than these.
_BOUND, _FINE_RESIDUAL_BOUND = 2.0, 0.25  # The second is for eight bits and more.
# Signs carry a large element only once the residual has raised the scale of its whole block.
_SIGN_RESIDUAL_BOUND = 256.0
_SAMPLE_SIZE = 4096  # So many elements show a codec's bits.

# From two bits on, Elias adds this share of the residual, and keeps the rest for later. That spreads each error over
# several steps, so that it inflates Adam's second moment less.
_FED_BACK_FRACTION = 0.25


# Below so many bits for each element of the matrices, biases and norms in float32 would be much of the traffic.
_VECTOR_CODEC_BELOW_BITS = 0.5
#: It needs no residual, and its exponents span the sizes of different parameters that share a block.
VECTOR_CODEC = Fp8("e5m2")


class FeedbackRule(NamedTuple):
    """The rule by which a residual is added to the next gradient.

    bound: a residual is cleared where its norm exceeds this multiple of the gradient's; 0 means never.
    feed: the fraction of the residual that is added.
    """

    bound: float = 0.0
    feed: float = 1.0


def holds_back(codec: Codec) -> bool:
    """Returns whether the codec's residual is normally much larger than a gradient."""
    return codec.is_sparse or (codec.needs_matrices and not codec.bounds_residual) or codec.is_sign_only


def rule_for(codec: Codec) -> FeedbackRule:
    """Returns the FeedbackRule that optimizers and hooks use for this codec's residual."""
    if codec.bounds_residual:  # The share is that of its narrow matrices.
        return FeedbackRule(_BOUND, _FED_BACK_FRACTION)
    if codec.is_lossless or codec.is_sparse or codec.needs_matrices:
        return FeedbackRule()
    if codec.is_sign_only:
        return FeedbackRule(_SIGN_RESIDUAL_BOUND)
    if isinstance(codec, Elias) and not codec.wants_rotation:
        return FeedbackRule(_BOUND, _FED_BACK_FRACTION)
    is_fine = codec.encodes_alone and codec.core.most_bytes(_SAMPLE_SIZE) >= _SAMPLE_SIZE
    return FeedbackRule(_FINE_RESIDUAL_BOUND if is_fine else _BOUND)


def encoding_for(compression: Compression, feedback: Feedback, step: int) -> dict[str, Any]:
    """Returns the keyword arguments that make a collective compress gradients at `step`.

    It also sets the codec's FeedbackRule on `feedback`, so no pending collective may be using `feedback`.
    """
    codec = compression.codec.at(step)
    feedback._set_rule(*rule_for(codec))
    feedback._low_rank_rule = LATEST_RULE
    return {"codec": codec, "feedback": feedback, "step": step, "intra_node": compression.intra_node}


def rounds_vectors(codec: Any) -> bool:
    """Returns whether, with this codec, the gradients that bypass it (such as biases) are sent as 8-bit floats."""
    return bool(codec.has_encoded_factors and codec.bits < _VECTOR_CODEC_BELOW_BITS)


def encoding_of_vectors(compression: Compression, codec: Codec, gradients: Any) -> dict[str, Any]:
    """Returns a collective's compression arguments for gradients that bypass `codec`, such as biases.

    They are empty unless those gradients are to be sent as 8-bit floats.
    """
    dtype = (gradients[0] if isinstance(gradients, list) else gradients).dtype
    if rounds_vectors(codec) and str(dtype).removeprefix("torch.") in COMPRESSED_TYPES:
        return {"codec": VECTOR_CODEC, "feedback": None, "step": 0, "intra_node": compression.intra_node}
    return {}
