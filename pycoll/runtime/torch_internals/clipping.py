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
#: Takes the program's parameters and its call, and returns the result in that one's place.
Around = Callable[[list[torch.Tensor], Clip], Any]

_thread = threading.local()


def watch_clipping(around: Around) -> None:
    """From now on `around` surrounds clip_grad_norm_ and clip_grad_value_."""
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        _watch(name, around)


def watch_clipping_by_norm(around: Around) -> None:
    """From now on `around` surrounds a program's own call of clip_grads_with_norm_."""
    _watch("clip_grads_with_norm_", around)


def _watch(name: str, around: Around) -> None:
    if not _patch(getattr(torch.nn.utils, name), around):
        raise unsupported(f"patch {name}", "clipping would not wait for the averaged gradients")


def _patch(decorated: Any, around: Around) -> bool:
    plain = getattr(decorated, "__wrapped__", None)
    if plain is None:
        return False

    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        if getattr(_thread, "is_clipping", False):  # clip_grad_norm_ calls clip_grads_with_norm_.
            return plain(parameters, *args, **kwargs)
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)

        def call(given: list[torch.Tensor]) -> Any:
            _thread.is_clipping = True
            try:
                return plain(given if listed else parameters, *args, **kwargs)  # torch warns of an empty generator.
            finally:
                _thread.is_clipping = False

        return around(listed, call)

    cells = [cell for cell in getattr(decorated, "__closure__", None) or () if cell.cell_contents is plain]
    for cell in cells:
        cell.cell_contents = clip
    return bool(cells)
