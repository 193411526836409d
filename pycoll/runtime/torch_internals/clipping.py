"""Hooks of torch's functions that clip gradients.

Programs import these functions by name, so the patch replaces the body inside torch's no_grad decorator, and not the
module's attribute.
"""

import threading
from collections.abc import Callable, Iterable
from typing import Any

import torch

from . import unsupported

#: Takes the parameters whose gradients are about to be read. It may return a function to call afterwards.
Prepare = Callable[[list[torch.Tensor]], Callable[[], None] | None]

_thread = threading.local()


def watch_clipping(prepare: Prepare) -> None:
    """From now on `prepare` precedes clip_grad_norm_ and clip_grad_value_."""
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        _watch(name, prepare)


def watch_clipping_by_norm(prepare: Prepare) -> None:
    """From now on `prepare` precedes a program's own call of clip_grads_with_norm_."""
    _watch("clip_grads_with_norm_", prepare)


def _watch(name: str, prepare: Prepare) -> None:
    if not _patch(getattr(torch.nn.utils, name), prepare):
        raise unsupported(f"patch {name}", "clipping would not wait for the averaged gradients")


def _patch(decorated: Any, prepare: Prepare) -> bool:
    plain = getattr(decorated, "__wrapped__", None)
    if plain is None:
        return False

    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        if getattr(_thread, "is_clipping", False):  # clip_grad_norm_ calls clip_grads_with_norm_.
            return plain(parameters, *args, **kwargs)
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        finish, _thread.is_clipping = prepare(listed), True
        try:
            return plain(listed or parameters, *args, **kwargs)  # torch warns of an empty generator.
        finally:
            _thread.is_clipping = False
            if finish:
                finish()

    cells = [cell for cell in getattr(decorated, "__closure__", None) or () if cell.cell_contents is plain]
    for cell in cells:
        cell.cell_contents = clip
    return bool(cells)
