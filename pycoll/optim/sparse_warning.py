"""Warns of sparse raw gradients before an optimizer that normalizes them.

Error feedback hands such an optimizer an element's gradients late and in one sum. Plain SGD only adds them up, and does
not mind; Adam divides by their magnitude, so that the sum moves the parameter little further than one gradient would.
"""

from __future__ import annotations

import re
import sys
import warnings
import weakref
from collections.abc import Iterable
from typing import Any

import torch

from ..codec import Codec
from ..deprecated import level_of_program
from .compression import Compression

_NAMES = re.compile("adam|adafactor|adagrad|adadelta|rmsprop|muon|shampoo", re.IGNORECASE)
# Options by which optimizers of other names are known.
_OPTIONS = {"betas", "beta2", "b2", "beta2_decay", "decay_rate", "centered", "initial_accumulator_value", "ns_steps"}
_MOST_STEPS = 32  # of other optimizers, after which the one of a model is not looked for any more


def warn_if_sparse(
    operation: str,
    rank: int,
    codec: Codec | Compression | None,
    optimizer: torch.optim.Optimizer | None,
    parameters: Iterable[torch.Tensor] = (),
) -> None:
    """Warns on rank 0 if the codec sends few elements, or only signs, of gradients for an Adam-like optimizer.

    optimizer: None if it is not known; then it is the one that steps with `parameters`, and the warning waits for that.
    """
    how = codec if isinstance(codec, Compression) or codec is None else Compression(codec)
    if rank != 0 or how is None or not _holds_back(how.codec):
        return
    if optimizer is None:
        _Search(operation, how, [parameter for parameter in parameters if how.takes(parameter)])
    elif any(map(how.takes, _normalized_by(optimizer))):
        _warn(operation, how, optimizer)


def _holds_back(codec: Codec) -> bool:
    """True if the codec leaves elements, or their magnitudes, to later steps. A ratio of 1 sends all of them."""
    return codec.is_sign_only or getattr(codec, "ratio", 0 if codec.is_sparse else 1) != 1


def _normalized_by(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Its parameters, as far as it is like Adam."""
    named = any(_NAMES.search(kind.__name__) for kind in type(optimizer).__mro__)
    return [p for group in optimizer.param_groups if named or _OPTIONS & group.keys() for p in group["params"]]


def _warn(operation: str, how: Compression, optimizer: torch.optim.Optimizer) -> None:
    warnings.warn(
        f"{operation}: {how.codec!r} of raw gradients can leave {type(optimizer).__name__} at a clearly higher loss; "
        'use the codec "int8" or "int4" instead, or pycoll.SparseLoCo, which compresses the optimizer\'s updates',
        UserWarning,
        level_of_program(),
    )


class _Search:
    """Looks at every optimizer that steps, until those of these parameters have."""

    def __init__(self, operation: str, how: Compression, parameters: list[torch.Tensor]) -> None:
        self._operation, self._how, self._steps = operation, how, 0
        self._left = weakref.WeakValueDictionary({id(parameter): parameter for parameter in parameters})
        self._has_ended = False
        self._hook = sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(self._look)

    def _look(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._has_ended or getattr(torch.compiler, "is_compiling", bool)():
            return
        self._steps += 1
        is_found = any(id(parameter) in self._left for parameter in _normalized_by(optimizer))
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                self._left.pop(id(parameter), None)
        if is_found or not self._left or self._steps == _MOST_STEPS:
            self._has_ended = True
            # torch is going through the hooks before a step just now, so that none of them may be removed yet.
            optimizer.register_step_post_hook(lambda *_: self._hook.remove())
        if is_found:
            _warn(self._operation, self._how, optimizer)
