"""Hooks of torch's functions that clip gradients.

Programs import these functions by name, so the patch replaces the body inside torch's no_grad decorator, and not the
module's attribute.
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

_thread = threading.local()


def watch_clipping(around: Around) -> None:
    """Routes later calls of clip_grad_norm_ and clip_grad_value_ through `around`."""
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        _watch(name, around)


def watch_clipping_by_norm(around: Around) -> None:
    """Routes a program's own later calls of clip_grads_with_norm_ through `around`."""
    _watch("clip_grads_with_norm_", around)


def _watch(name: str, around: Around) -> None:
    if not _patch(getattr(torch.nn.utils, name), around):
        raise unsupported(f"patch {name}", "clipping would not wait for the averaged gradients")


def _patch(decorated: Any, around: Around) -> bool:
    original = getattr(decorated, "__wrapped__", None)
    if original is None:
        return False

    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        if getattr(_thread, "is_clipping", False):  # clip_grad_norm_ calls clip_grads_with_norm_.
            return original(parameters, *args, **kwargs)
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)

        def call(given: list[torch.Tensor]) -> Any:
            _thread.is_clipping = True
            try:
                return original(given if listed else parameters, *args, **kwargs)  # torch warns of an empty generator.
            finally:
                _thread.is_clipping = False

        return around(listed, call)

    cells = [cell for cell in getattr(decorated, "__closure__", None) or () if cell.cell_contents is original]
    for cell in cells:
        cell.cell_contents = clip
    return bool(cells)
