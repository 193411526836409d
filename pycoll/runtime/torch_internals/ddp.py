"""Finds the DistributedDataParallel model that holds a parameter, by a patch that records models in their forward pass.

torch keeps no list of DDP models. A search of the heap would miss models that gc.freeze() has frozen. A hook on the
constructor would miss copied models, and models that were built before pycoll was imported.
"""

import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from ...base.threads import once
from . import warn_unsupported
from .dynamo import frame_skipper, not_compiled

_models: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_first_forward_callbacks: list[Callable[[Any], None]] = []


def watch_ddp(on_first_forward: Callable[[Any], None] | None = None) -> None:
    """Starts recording DistributedDataParallel models as they run a forward pass.

    on_first_forward: called with each newly recorded model, just before that pass.
    """
    _first_forward_callbacks.extend(filter(None, [on_first_forward]))
    _patch()


@once
def _patch() -> None:
    kind: Any = torch.nn.parallel.distributed.DistributedDataParallel
    original = getattr(kind, "_pre_forward", None)
    if original is None:
        _warn_undetected()
        return
    is_compiling = torch.compiler.is_dynamo_compiling

    @functools.wraps(original)
    def pre_forward(self: Any, /, *inputs: Any, **kwargs: Any) -> Any:
        # torch.compile breaks its graph at DDP's C++ reducer, and then runs this function uncompiled.
        if not is_compiling() and id(self) not in _models:
            _models[id(self)] = self
            for callback in _first_forward_callbacks:
                callback(self)
        return original(self, *inputs, **kwargs)

    kind._pre_forward = not_compiled(pre_forward) if frame_skipper() else torch._disable_dynamo(pre_forward)


def averages_any(model: Any, parameters: list[torch.Tensor]) -> bool:
    """Whether this DistributedDataParallel averages the gradient of one of the parameters."""
    if not hasattr(model, "_module_parameters"):
        _warn_undetected()
        return False
    return not set(map(id, parameters)).isdisjoint(map(id, model._module_parameters))


def ddp_models_of(parameters: list[torch.Tensor]) -> list[Any]:
    """Returns each DistributedDataParallel that has run a forward pass and averages the gradients of some of
    `parameters`."""
    models = [ref() for ref in _models.valuerefs()]  # This is a copy, so other threads may add models meanwhile.
    return [model for model in models if model is not None and averages_any(model, parameters)]


def _warn_undetected() -> None:
    warn_unsupported(
        "detect DistributedDataParallel", "optimizers will not warn about it, and compress_hook may not resume exactly"
    )


def remove_hooks(handles: list[RemovableHandle]) -> None:
    for handle in handles:
        handle.remove()
