"""Hooks into torch's gradient clipping functions.

Programs import these functions by name, so replacing the module's attribute would miss their calls. The patch replaces
the function inside the closure of torch's no_grad decorator instead.
"""

import threading
from collections.abc import Callable, Iterable
from typing import Any

import torch

from . import unsupported

#: A program's call of one of these functions, for any parameters.
Clip = Callable[[list[torch.Tensor]], Any]
#: A wrapper that takes the program's parameters and its call, and whose result replaces that of the call.
Around = Callable[[list[torch.Tensor], Clip], Any]

_thread_state = threading.local()


def watch_clipping(around: Around) -> None:
    """Routes later calls of clip_grad_norm_ and clip_grad_value_ through `around`."""
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        _patch_or_raise(name, around)


def watch_clipping_by_norm(around: Around) -> None:
    """Routes later calls of clip_grads_with_norm_ through `around`, except those made inside clip_grad_norm_."""
    _patch_or_raise("clip_grads_with_norm_", around)


def _patch_or_raise(name: str, around: Around) -> None:
    if not _try_patch(getattr(torch.nn.utils, name), around):
        raise unsupported(f"patch {name}", "clipping would not wait for the averaged gradients")


def _try_patch(decorated: Any, around: Around) -> bool:
    original = getattr(decorated, "__wrapped__", None)
    if original is None:
        return False

    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        if getattr(_thread_state, "is_clipping", False):  # clip_grad_norm_ calls clip_grads_with_norm_.
            return original(parameters, *args, **kwargs)
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)

        def call(given: list[torch.Tensor]) -> Any:
            _thread_state.is_clipping = True
            try:
                return original(given if listed else parameters, *args, **kwargs)  # torch warns of an empty generator.
            finally:
                _thread_state.is_clipping = False

        return around(listed, call)

    cells = [cell for cell in getattr(decorated, "__closure__", None) or () if cell.cell_contents is original]
    for cell in cells:
        cell.cell_contents = clip
    return bool(cells)
