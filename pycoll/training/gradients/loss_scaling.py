"""Error feedback under torch.amp.GradScaler, whose loss scale changes and whose steps may be skipped."""

import math
from collections.abc import Container, Iterable, Sequence
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...runtime.torch_internals.grad_scaler import (
    in_backward_pass,
    iterations,
    scale_on_gpu,
    scaler_of_pass,
    watch_scalers,
)


class LossScaling:
    """Tracks the GradScaler of the backward passes: its scale, its iterations and the optimizers that it steps.

    An iteration lasts from one update() of the scaler to the next.
    """

    def __init__(self) -> None:
        watch_scalers()
        self._scaler: Any = None
        self._iteration: list[Any] | None = None  # The scaler's iteration in which gradients were last averaged.
        self._steps_before_average = 0  # The optimizer steps of that iteration before that average.

    def note_pass(self) -> None:
        """Records the scaler of the running backward pass. A rank without a pass in some step keeps its last scaler."""
        if in_backward_pass():
            self._scaler = scaler_of_pass()

    @property
    def is_scaled(self) -> bool:
        """True if the last backward pass had a scaler."""
        return self._scaler is not None

    def has_stepped(self, parameters: Container[torch.Tensor]) -> bool:
        """Returns whether the scaler has stepped any of `parameters` since begin_average(), within this iteration."""
        if self._iteration is None or self._iteration is not iterations.get(self._scaler):
            return False
        groups = (
            group for optimizer in self._iteration[self._steps_before_average :] for group in optimizer.param_groups
        )
        return any(parameter in parameters for group in groups for parameter in group["params"])

    def begin_average(self) -> bool:
        """Records that gradient averaging starts. Returns True the first time after each update() of the scaler."""
        iteration = iterations.setdefault(self._scaler, [])
        is_first = iteration is not self._iteration
        self._iteration, self._steps_before_average = iteration, len(iteration)
        return is_first

    def scale(self) -> float:
        return float(self._scaler.get_scale())

    def scale_on_gpu(self) -> torch.Tensor | None:
        """Returns a GPU copy of the scale without blocking the host, or None if the scaler is for another device."""
        scale = scale_on_gpu(self._scaler)
        return None if scale is None else scale.clone()


def share_overflow_(comm: Communicator, gradients: Sequence[torch.Tensor]) -> bool:
    """Returns whether any rank's local gradients have overflowed, and if so fills this rank's first one with NaN.

    All ranks must call it.
    """
    has_overflowed = bool(comm.allreduce(np.array([not all_finite(gradients)], np.uint8), "max")[0])
    for gradient in gradients[:1] if has_overflowed else ():
        gradient.mul_(math.nan)
    return has_overflowed


def all_finite(means: Iterable[torch.Tensor]) -> bool:
    """Returns whether all these gradients are finite, so that a scaler will step with them."""
    on_devices: dict[torch.device, list[torch.Tensor]] = {}  # Each answer that is read from a GPU blocks the host.
    for mean in means:
        is_finite = (mean._values() if mean.is_sparse else mean).isfinite().all()
        if is_finite.is_cuda:
            on_devices.setdefault(is_finite.device, []).append(is_finite)
        elif not is_finite:
            return False
    return all(bool(torch.stack(answers).all()) for answers in on_devices.values())
