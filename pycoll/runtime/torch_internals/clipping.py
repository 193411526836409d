"""A hook that runs before clip_grad_norm_ and clip_grad_value_.

Programs import these functions by name, so the patch replaces the body inside torch's no_grad decorator, and not the
module's attribute.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch

from . import warn_unsupported

Prepare = Callable[[list[torch.Tensor]], None]


def watch_clipping(prepare: Prepare) -> None:
    """From now on `prepare` is called with the parameters whose gradients are about to be clipped."""
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        if not _patch(getattr(torch.nn.utils, name), prepare):
            warn_unsupported(f"patch {name}", "call optimizer.synchronize() before clipping")


def _patch(decorated: Any, prepare: Prepare) -> bool:
    plain = getattr(decorated, "__wrapped__", None)
    if plain is None:
        return False

    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        prepare(listed)
        return plain(listed or parameters, *args, **kwargs)  # torch warns of an empty generator.

    cells = [cell for cell in getattr(decorated, "__closure__", None) or () if cell.cell_contents is plain]
    for cell in cells:
        cell.cell_contents = clip
    return bool(cells)
