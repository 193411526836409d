"""Support for optimizers whose eval() and train() methods change the weights, as schedule-free optimizers do."""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

#: Takes "eval" or "train", and the optimizer's own method with its arguments bound.
Switch = Callable[[str, Callable[[], Any]], Any]


def has_modes(optimizer: object) -> bool:
    """Returns whether the optimizer is schedule-free, so that its eval() and train() change the parameters."""
    return all(callable(getattr(optimizer, mode, None)) for mode in ("eval", "train"))


def intercept_modes(optimizer: torch.optim.Optimizer, switch: Switch) -> None:
    """Routes the optimizer's eval() and train() through the bound method `switch`, for as long as its object lives.

    The methods are replaced on the wrapped optimizer, since scripts call them on either object.
    """
    handler, owner = weakref.WeakMethod(switch), weakref.ref(optimizer)

    def call(mode: str, /, *args: Any, **kwargs: Any) -> Any:
        own = partial(getattr(type(owner()), mode), owner(), *args, **kwargs)
        return live(mode, own) if (live := handler()) else own()

    for mode in ("eval", "train"):
        if callable(getattr(type(optimizer), mode, None)):
            setattr(optimizer, mode, partial(call, mode))
