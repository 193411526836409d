"""Error feedback under torch.amp.GradScaler, whose gradients change their unit and whose steps may be skipped."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping
from typing import Any

import torch

from ..torch_internals.grad_scaler import in_backward_pass, iterations, scaler_of_pass, watch_scalers


class LossScaling:
    """Keeps residuals and velocities in unscaled units between averages, and takes back those of a skipped step.

    During an average they are multiplied by the scale, since gradients divided by it could underflow. Without a scaler
    nothing is copied or computed.
    """

    def __init__(self) -> None:
        watch_scalers()
        self.scale: float | None = None  # of the average under way, if it has one
        self._scaler: Any = None
        self._iteration: list[Any] | None = None  # before which the following were kept
        self._steps = 0  # of that iteration, before the last average
        self._copies: dict[Any, torch.Tensor] = {}
        self._counters: Any = None

    def note_pass(self) -> None:
        """Called in a backward pass. A rank that has none in some step goes by the scaler of its last one."""
        if in_backward_pass():
            self._scaler = scaler_of_pass()

    def scale_of_pass(self) -> float | None:
        """Called in a backward pass, instead of all else: by what its gradients are multiplied, if they are."""
        self.note_pass()
        return None if self._scaler is None else float(self._scaler.get_scale())

    @property
    def due(self) -> bool:
        """True if gradients are scaled, and begin() is still to come."""
        return self._scaler is not None and self.scale is None

    def has_stepped(self, parameters: Container[torch.Tensor]) -> bool:
        """True if the scaler was given an optimizer of one of these since the last average of this iteration."""
        if self._iteration is None or self._iteration is not iterations.get(self._scaler):
            return False
        groups = (group for optimizer in self._iteration[self._steps :] for group in optimizer.param_groups)
        return any(parameter in parameters for group in groups for parameter in group["params"])

    def begin(self, state: Mapping[Any, torch.Tensor], counters: Any) -> None:
        """Brings the state into the gradients' unit. counters: whatever else undo() is to give back."""
        iteration = iterations.setdefault(self._scaler, [])
        if iteration is not self._iteration:  # a step may have several averages, and is skipped as a whole
            self._iteration, self._counters = iteration, counters
            self._copies = {key: tensor.clone() for key, tensor in state.items()}
        self._steps = len(iteration)
        self.scale = float(self._scaler.get_scale())
        for tensor in state.values():
            tensor.mul_(self.scale)

    def end(self, state: Mapping[Any, torch.Tensor]) -> None:
        """Brings the state back into unscaled units."""
        assert self.scale is not None
        for tensor in state.values():
            tensor.div_(self.scale)
        self.scale = None

    def undo(self, state: Mapping[Any, torch.Tensor]) -> Any:
        """Instead of end(): makes the state what it was before this step, and returns the counters of then."""
        for key, tensor in state.items():
            tensor.copy_(self._copies[key]) if key in self._copies else tensor.zero_()
        self.scale = None
        return self._counters

    def forget(self) -> None:
        """The state as it is now is not to be taken back: a step was made with it, or it was loaded."""
        self.scale, self._iteration, self._copies, self._counters = None, None, {}, None


def spread_overflow_(gradients: torch.Tensor) -> None:
    """Makes all elements NaN if one is not finite, so that all ranks hear of it whichever elements a codec sends."""
    gradients.masked_fill_(~gradients.isfinite().all(), math.nan)


def all_finite(means: Iterable[torch.Tensor]) -> bool:
    """True if a scaler will step with these."""
    return all(bool(mean.isfinite().all()) for mean in means)
