"""Makes torch's functions that read gradients between backward() and step() wait until the gradients are averaged.

DistributedDataParallel waits at the end of backward(). An optimizer cannot: a rank that lacks a gradient learns only in
step() that none will come, and the program may have other collectives before that. So clip_grad_norm_,
clip_grad_value_ and GradScaler.unscale_ are patched to first notify the pycoll optimizers that own their parameters.
For other parameters they are unchanged.
"""

from collections.abc import Callable

import torch

from ...base.threads import once
from ...runtime.torch_internals.clipping import Around, watch_clipping, watch_clipping_by_norm
from ...runtime.torch_internals.grad_scaler import watch_unscaling


@once
def watch_readers(clip: Around, clip_by_norm: Around, before_unscaling: Callable[[list[torch.Tensor]], None]) -> None:
    """Patches torch, so that these callbacks get the parameters whose gradients are about to be read."""
    watch_clipping(clip)
    watch_clipping_by_norm(clip_by_norm)
    # If a scaler saw each rank's own gradients, some ranks would skip a step that others make.
    watch_unscaling(before_unscaling)
