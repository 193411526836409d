"""Error feedback under torch.amp.GradScaler, whose gradients change their unit and whose steps may be skipped.

A scaler tells neither an optimizer nor a hook of its scale before gradients are sent. So GradScaler.scale() is wrapped
to mark the backward passes of its results, step() to note its optimizer, and update() to mark the end of an iteration.
Their results do not change.
"""

from __future__ import annotations

import functools
import math
import threading
import weakref
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch


class LossScaling:
    """Keeps residuals and velocities in unscaled units between averages, and takes back those of a skipped step.

    During an average they are multiplied by the scale, since gradients divided by it could underflow. Without a scaler
    nothing is copied or computed.
    """

    def __init__(self) -> None:
        _watch_scalers()
        self.scale: float | None = None  # of the average under way, if it has one
        self._scaler: Any = None
        self._iteration: list[Any] | None = None  # before which the following were kept
        self._steps = 0  # of that iteration, before the last average
        self._copies: dict[Any, torch.Tensor] = {}
        self._counters: Any = None

    def note_pass(self) -> None:
        """Called in a backward pass. A rank that has none in some step goes by the scaler of its last one."""
        task = torch._C._current_graph_task_id()
        if task != -1:
            found = _passes.get(("task", task)) or _passes.get(("thread", threading.get_ident()))
            self._scaler = found.scaler if found else None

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
        if self._iteration is None or self._iteration is not _iterations.get(self._scaler):
            return False
        groups = (group for optimizer in self._iteration[self._steps :] for group in optimizer.param_groups)
        return any(parameter in parameters for group in groups for parameter in group["params"])

    def begin(self, state: Mapping[Any, torch.Tensor], counters: Any) -> None:
        """Brings the state into the gradients' unit. counters: whatever else undo() is to give back."""
        iteration = _iterations.setdefault(self._scaler, [])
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


@dataclass
class _Pass:
    """A backward pass of a scaled loss. Autograd holds it as a callback, so it lives as long as the pass does."""

    scaler: Any

    def __call__(self) -> None:
        pass


# By autograd's number of the pass, and by thread for the passes that reentrant checkpointing nests in it.
_passes: weakref.WeakValueDictionary[tuple[str, int], _Pass] = weakref.WeakValueDictionary()
# By scaler, until its update(): the optimizers that its step() was given.
_iterations: weakref.WeakKeyDictionary[Any, list[Any]] = weakref.WeakKeyDictionary()
_lock = threading.Lock()
_watching = False


def _watch_scalers() -> None:
    global _watching
    with _lock:
        if _watching:
            return
        _watching = True
        kind: Any = getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler  # by torch's release
        plain_scale, plain_step, plain_update = kind.scale, kind.step, kind.update

        @functools.wraps(plain_scale)
        def scale(self: Any, outputs: Any) -> Any:
            scaled = plain_scale(self, outputs)
            return _marked(self, scaled) if self.is_enabled() else scaled

        @functools.wraps(plain_step)
        def step(self: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            _iterations.get(self, []).append(optimizer)
            return plain_step(self, optimizer, *args, **kwargs)

        @functools.wraps(plain_update)
        def update(self: Any, *args: Any, **kwargs: Any) -> Any:
            _iterations.pop(self, []).clear()  # An optimizer is not to be kept alive by its own LossScaling.
            return plain_update(self, *args, **kwargs)

        kind.scale, kind.step, kind.update = scale, step, update


def _marked(scaler: Any, scaled: Any) -> Any:
    if isinstance(scaled, torch.Tensor):
        if scaled.requires_grad:
            scaled.register_hook(lambda _: _begin_pass(scaler))
        return scaled
    marked = (_marked(scaler, each) for each in scaled)
    return type(scaled)(marked) if isinstance(scaled, (list, tuple)) else marked


def _begin_pass(scaler: Any) -> None:
    this = _Pass(scaler)
    torch.autograd.Variable._execution_engine.queue_callback(this)
    _passes["task", torch._C._current_graph_task_id()] = _passes["thread", threading.get_ident()] = this
