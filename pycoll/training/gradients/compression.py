"""How an optimizer compresses gradients: which ones, and with what error feedback, momentum and clipping."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ...base.arguments import check_name, check_number
from ...base.formats import Versioned
from ...base.migrations import lift_fields
from ...codec import Codec
from ...codec.parse import named
from ...errors import InvalidArgument

if TYPE_CHECKING:
    import torch

COMPRESSED_TYPES = {"float32": 4, "float16": 2, "bfloat16": 2}  # bytes of an element


@dataclass(frozen=True)
class Compression(Versioned):
    """A codec, and the options with which a DistributedOptimizer applies it.

    codec: one of pycoll.codec.

    feedback: error feedback; a step's compression error is added to the next step.

    residual: the type of the stored error: "fp32", or "bf16" for half the memory.

    intra_node: encodes inside nodes too, not only between them.

    dense_below: parameters of fewer bytes stay dense (uncompressed). So do all that are not float32, float16 or
    bfloat16.

    dense_vectors: parameters with fewer than two dimensions (biases and normalisation) stay dense.

    momentum: above 0, momentum correction (Deep Gradient Compression, Lin et al., arXiv 1712.01887, 3.1): momentum is
    accumulated on each rank before compression, velocity = momentum * velocity + gradient, and velocities are sent; for
    dense parameters, it is accumulated after averaging. The wrapped optimizer then must not have momentum of its own.

    masking: the velocity is cleared at the elements that were sent (section 3.2 of that paper).

    clip_norm: above 0, gradients are clipped by their global norm over all parameters, compressed or not.

    clip: "before" clips each rank's own gradient before the residual is added (all buckets then start in step());
    "after" clips the mean, as a single process does. With clip="before", Deep Gradient Compression's local clipping is
    clip_norm / sqrt(ranks).
    """

    codec: Codec
    feedback: bool = True
    residual: str = "fp32"
    intra_node: bool = False
    dense_below: int = 4096
    dense_vectors: bool = True
    momentum: float = 0.0
    masking: bool = True
    clip_norm: float = 0.0
    clip: str = "after"

    def __post_init__(self) -> None:
        object.__setattr__(self, "codec", named(self.codec))
        if not isinstance(self.codec, Codec):
            raise InvalidArgument(f"Compression: codec is {self.codec!r}, wanted one of pycoll.codec")
        check_name("Compression", "residual", self.residual, ("fp32", "bf16"))
        check_name("Compression", "clip", self.clip, ("before", "after"))
        check_number("Compression", "momentum", self.momentum, least=0, below=1)
        check_number("Compression", "clip_norm", self.clip_norm, least=0)
        check_number("Compression", "dense_below", self.dense_below, least=0)

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(lift_fields(state) if isinstance(state, dict) else state)

    def takes(self, parameter: torch.Tensor) -> bool:
        """True if the parameter's gradient is compressed. Arrays of NumPy and variables of Keras work too."""
        width = COMPRESSED_TYPES.get(str(parameter.dtype).removeprefix("torch."))
        if not width or (self.dense_vectors and len(parameter.shape) < 2):
            return False
        return math.prod(parameter.shape) * width >= self.dense_below


# Pickles name this module, and torch.load compares its safe globals to it.
Compression.__module__ = "pycoll.optim.compression"


def clip_(gradients: Iterable[torch.Tensor], norm: float, scale: float | torch.Tensor | None = None) -> None:
    """Scales gradients so that their norm together is at most `norm`, as torch.nn.utils.clip_grad_norm_ does.

    scale: the GradScaler's loss scale, if the gradients are still multiplied by it. `norm` refers to unscaled
        gradients.
    """
    import torch

    present = list(gradients)
    total = torch.nn.utils.get_total_norm(present)
    if scale is not None:
        # A norm that overflows must make the scaler skip the step, and must not turn the gradients into zeros.
        total = torch.where(total.isfinite(), total / scale, math.nan)
    factor = torch.clamp(norm / (total + 1e-6), max=1.0)
    for gradient in present:
        gradient.mul_(factor)
