"""Patches torch.amp.GradScaler, so that optimizers and hooks can learn the loss scale before gradients are sent.

The patched scale() records which scaler a backward pass belongs to, unscale_() first runs a callback, step() records
its optimizer, and update() clears the recorded optimizers. The methods' results do not change.
"""

import functools
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from ...base.threads import once
from . import unsupported


@dataclass
class _Pass:
    """Records the scaler of a running backward pass. Autograd holds it as a no-op callback, until the pass ends."""

    scaler: Any

    def __call__(self) -> None:
        pass


# The running passes by autograd's task id, and by thread for those that reentrant checkpointing nests in them.
_passes: weakref.WeakValueDictionary[tuple[str, int], _Pass] = weakref.WeakValueDictionary()
# For each scaler, the optimizers that its step() was given since its last update().
iterations: weakref.WeakKeyDictionary[Any, list[Any]] = weakref.WeakKeyDictionary()
_task_id: Callable[[], int] = getattr(torch._C, "_current_graph_task_id", lambda: -1)


def in_backward_pass() -> bool:
    return _task_id() != -1


def scaler_of_pass() -> Any:
    """Returns the scaler that has scaled the loss of the running backward pass, or None."""
    found = _passes.get(("task", _task_id())) or _passes.get(("thread", threading.get_ident()))
    return found.scaler if found else None


def scale_on_gpu(scaler: Any) -> torch.Tensor | None:
    """Returns the scaler's loss scale tensor if it is on a GPU, where get_scale() would synchronize; otherwise None.

    The scaler's update() overwrites this tensor.
    """
    scale = getattr(scaler, "_scale", None)
    return scale if isinstance(scale, torch.Tensor) and scale.is_cuda else None


def watch_unscaling(prepare: Callable[[list[torch.Tensor]], None]) -> None:
    """Patches GradScaler to call `prepare` with the parameters whose gradients unscale_() or step() is about to
    check."""
    kind = torch.amp.GradScaler
    original = getattr(kind, "unscale_", None)
    if original is None:
        raise unsupported("patch GradScaler.unscale_", "ranks would skip different steps")

    @functools.wraps(original)
    def unscale_(self: Any, optimizer: Any) -> None:
        if self.is_enabled():
            prepare([parameter for group in optimizer.param_groups for parameter in group["params"]])
        original(self, optimizer)

    kind.unscale_ = unscale_


@once
def watch_scalers() -> None:
    """Patches GradScaler's scale(), step() and update(), for scaler_of_pass() and the table `iterations`."""
    kind, engine = torch.amp.GradScaler, torch.autograd.Variable._execution_engine
    has_methods = all(hasattr(kind, name) for name in ("scale", "step", "update"))
    if not (has_methods and hasattr(engine, "queue_callback") and hasattr(torch._C, "_current_graph_task_id")):
        raise unsupported("patch GradScaler", "residuals would miss changes of the loss scale")
    original_scale, original_step, original_update = kind.scale, kind.step, kind.update

    @functools.wraps(original_scale)
    def scale(self: Any, outputs: Any) -> Any:
        scaled = original_scale(self, outputs)
        return _with_backward_hooks(self, scaled) if self.is_enabled() else scaled

    @functools.wraps(original_step)
    def step(self: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        iterations.get(self, []).append(optimizer)
        return original_step(self, optimizer, *args, **kwargs)

    @functools.wraps(original_update)
    def update(self: Any, *args: Any, **kwargs: Any) -> Any:
        iterations.pop(self, []).clear()  # An optimizer is not to be kept alive by its own LossScaling.
        return original_update(self, *args, **kwargs)

    kind.scale, kind.step, kind.update = scale, step, update


def _with_backward_hooks(scaler: Any, scaled: Any) -> Any:
    if isinstance(scaled, torch.Tensor):
        if scaled.requires_grad:
            scaled.register_hook(lambda _: _begin_pass(scaler))
        return scaled
    marked = (_with_backward_hooks(scaler, each) for each in scaled)
    return type(scaled)(marked) if isinstance(scaled, (list, tuple)) else marked


def _begin_pass(scaler: Any) -> None:
    backward_pass = _Pass(scaler)
    torch.autograd.Variable._execution_engine.queue_callback(backward_pass)
    _passes["task", _task_id()] = _passes["thread", threading.get_ident()] = backward_pass
