"""torch's functions that read gradients between backward() and step(), made to wait for the averages.

DistributedDataParallel waits at the end of backward(). An optimizer cannot: a rank that lacks a gradient learns only in
step() that none will come, and the program may have other collectives before that. So clip_grad_norm_,
clip_grad_value_ and GradScaler.unscale_ first tell the optimizers of their parameters. For other parameters they do
what they always did.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterable
from typing import Any

import torch

Prepare = Callable[[list[torch.Tensor]], None]

_lock = threading.Lock()
_watching = False


def watch_readers(before_clipping: Prepare, before_unscaling: Prepare) -> None:
    """From now on these are called with the parameters whose gradients are about to be read. Later calls do nothing."""
    global _watching
    with _lock:
        if _watching:
            return
        _watching = True
        _watch_clipping(torch.nn.utils.clip_grad_norm_, before_clipping)
        _watch_clipping(torch.nn.utils.clip_grad_value_, before_clipping)
        _watch_unscaling(before_unscaling)


def _watch_clipping(decorated: Any, prepare: Prepare) -> None:
    """Programs import these functions by name, so the body inside torch's no_grad decorator is replaced, and not the
    module's attribute. Where a release has no such decorator, step() reports the changed gradients."""
    plain = getattr(decorated, "__wrapped__", None)
    if plain is None:
        return

    def clip(parameters: torch.Tensor | Iterable[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        listed = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        prepare(listed)
        return plain(listed or parameters, *args, **kwargs)  # torch warns of an empty generator.

    for cell in getattr(decorated, "__closure__", None) or ():
        if cell.cell_contents is plain:
            cell.cell_contents = clip


def _watch_unscaling(prepare: Prepare) -> None:
    """GradScaler.step() calls unscale_() too. Were it to see each rank's own gradients, some ranks would skip a step
    that others make."""
    kind: Any = getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler  # by torch's release
    plain = kind.unscale_

    @functools.wraps(plain)
    def unscale_(self: Any, optimizer: Any) -> None:
        if self.is_enabled():
            prepare([parameter for group in optimizer.param_groups for parameter in group["params"]])
        plain(self, optimizer)

    kind.unscale_ = unscale_
