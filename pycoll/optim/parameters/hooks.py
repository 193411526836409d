"""Routes a parameter's gradients, and torch's functions that read them, to the optimizer that averages them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Protocol

import torch
from torch.utils.hooks import RemovableHandle

from .gradient_readers import watch_readers


class Owner(Protocol):
    """What the hooks call."""

    def _on_gradient(self, parameter: torch.Tensor) -> None: ...

    def _before_clipping(self) -> None: ...

    def _before_unscaling(self) -> None: ...


#: The live optimizer of each parameter, by the parameter's id. Two of them would average its gradient twice.
owners: dict[int, weakref.ref[Owner]] = {}


class GradientHooks:
    """Holds neither the optimizer nor the parameters, which must not keep themselves alive through their hooks."""

    def __init__(self, owner: Owner) -> None:
        self._owner = weakref.ref(owner)
        self._handles: dict[int, RemovableHandle] = {}
        watch_readers(_before_clipping, _before_unscaling)

    def add(self, parameters: Iterable[torch.Tensor]) -> None:
        """Hooks those of the parameters that have no hook yet."""
        for parameter in parameters:
            if id(parameter) not in self._handles:
                self._handles[id(parameter)] = parameter.register_post_accumulate_grad_hook(_hook(self._owner))
                owners[id(parameter)] = self._owner

    def remove(self) -> None:
        """Releases all parameters."""
        for parameter_id, handle in self._handles.items():
            handle.remove()
            owners.pop(parameter_id, None)
        self._handles = {}


def _hook(owner: weakref.ref[Owner]) -> Callable[[torch.Tensor], None]:
    def on_gradient(parameter: torch.Tensor) -> None:
        if (live := owner()) is not None:
            live._on_gradient(parameter)

    return on_gradient


def _owners_of(parameters: list[torch.Tensor]) -> list[Owner]:
    """In the order of their first parameters, which is the same on all ranks."""
    found = (ref() for parameter in parameters if (ref := owners.get(id(parameter))))
    return list(dict.fromkeys(owner for owner in found if owner is not None))


def _before_clipping(parameters: list[torch.Tensor]) -> None:
    for owner in _owners_of(parameters):
        owner._before_clipping()


def _before_unscaling(parameters: list[torch.Tensor]) -> None:
    for owner in _owners_of(parameters):
        owner._before_unscaling()
