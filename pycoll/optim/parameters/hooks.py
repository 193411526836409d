"""Routes a parameter's gradients, and torch's functions that read them, to the optimizer that averages them."""

import weakref
from collections.abc import Callable, Iterable
from operator import is_not
from typing import Any, Protocol

import torch
from torch.utils.hooks import RemovableHandle

from ...errors import InvalidArgument
from ...runtime.torch_internals.clipping import Clip
from .gradient_readers import watch_readers


class Owner(Protocol):
    """An optimizer that steps with the mean of the ranks' gradients."""

    param_groups: list[dict[str, Any]]
    _hooks: GradientHooks

    def _before_clipping(self, parameters: list[torch.Tensor]) -> None:
        """Ensures that at least these parameters have the gradients that the step will use. Collective."""

    def _before_unscaling(self) -> None:
        """Ensures that the GradScaler makes the same overflow decision on all ranks. Collective."""

    def _is_synchronized(self) -> bool:
        """Whether the gradients are those that the step will use."""


#: The live optimizer of each parameter, by the parameter's id. Two of them would average its gradient twice.
owners: dict[int, weakref.ref[Owner]] = {}


def patch_torch() -> None:
    """Patches torch's functions that read gradients, before GradientHooks are made. Raises Error if it cannot."""
    watch_readers(_clip, _clip_by_norm, _before_unscaling)


class Stamps:
    """Remembers gradient tensors and their version counters, so that match() can tell whether they are unchanged.

    It does not keep the tensors alive.
    """

    def __init__(self, gradients: list[torch.Tensor]) -> None:
        self._references = list(map(weakref.ref, gradients))
        try:
            self._versions = [each._version for each in gradients]
        except RuntimeError:  # Inference tensors have none. Asking each would slow every step.
            self._versions = [0 if each.is_inference() else each._version for each in gradients]

    def match(self, gradients: list[torch.Tensor]) -> bool:
        now = Stamps(gradients)
        # All weak references to one tensor are one object.
        return now._versions == self._versions and not any(map(is_not, now._references, self._references, strict=True))


class GradientHooks:
    """The gradient hooks of one optimizer's parameters.

    It has no strong reference to the optimizer or the parameters, which their hooks would otherwise keep alive.

    on_gradient: called with `owner` and a parameter when a backward pass has added to the parameter's gradient.
    """

    def __init__(self, owner: Owner, on_gradient: Callable[[Any, torch.Tensor], None] | None = None) -> None:
        self._owner = weakref.ref(owner)
        self._hook = on_gradient and _hook(self._owner, on_gradient)
        self._handles: dict[int, RemovableHandle | None] = {}
        self._last_step_stamps = Stamps([])

    def add(self, parameters: Iterable[torch.Tensor]) -> None:
        """Hooks those of the parameters that have no hook yet."""
        for parameter in parameters:
            if id(parameter) not in self._handles:
                self._handles[id(parameter)] = self._hook and parameter.register_post_accumulate_grad_hook(self._hook)
                owners[id(parameter)] = self._owner

    def remove(self) -> None:
        """Removes all hooks, so that another optimizer may own the parameters."""
        for parameter_id, handle in self._handles.items():
            if handle:
                handle.remove()
            if owners.get(parameter_id) is self._owner:
                del owners[parameter_id]
        self._handles, self._last_step_stamps = {}, Stamps([])

    def note_step(self) -> None:
        """Records that a step has used the present gradients."""
        if self._handles:
            self._last_step_stamps = Stamps(self._gradients())

    def are_spent(self) -> bool:
        """Whether the gradients are still those that the last step used.

        Reading their norm then needs no collective, so a single rank may do it.
        """
        gradients = self._gradients()
        # Zeroing .data keeps the version.
        return self._last_step_stamps.match(gradients) and any(each.is_sparse or each.any() for each in gradients)

    def _gradients(self) -> list[torch.Tensor]:
        groups = owner.param_groups if (owner := self._owner()) is not None else []
        return [gradient for group in groups for p in group["params"] if (gradient := p.grad) is not None]


def _hook(owner: weakref.ref[Owner], call: Callable[[Any, torch.Tensor], None]) -> Callable[[torch.Tensor], None]:
    def on_gradient(parameter: torch.Tensor) -> None:
        if (live := owner()) is not None:
            call(live, parameter)

    return on_gradient


def owners_of(parameters: list[torch.Tensor]) -> dict[Owner, list[torch.Tensor]]:
    """Groups parameters by the optimizer that owns them, in order of first appearance, which all ranks share."""
    found: dict[Owner, list[torch.Tensor]] = {}
    for parameter in parameters:
        if (ref := owners.get(id(parameter))) and (owner := ref()) is not None:
            found.setdefault(owner, []).append(parameter)
    return found


def _clip(parameters: list[torch.Tensor], clip: Clip) -> Any:
    found = owners_of(parameters)
    spent = [owner for owner in found if owner._hooks.are_spent()]
    for owner, own in found.items():
        if owner not in spent:
            owner._before_clipping(own)
    try:
        return clip(parameters)
    finally:
        for owner in spent:  # Clipping has changed the versions.
            owner._hooks.note_step()


def _clip_by_norm(parameters: list[torch.Tensor], clip: Clip) -> Any:
    for owner in owners_of(parameters):
        if not (owner._is_synchronized() or owner._hooks.are_spent()):
            raise InvalidArgument(
                f"clip_grads_with_norm_: the norm was computed before {type(owner).__name__} had averaged the "
                "gradients; clip with optimizer.clip_grad_norm_() instead"
            )
    return clip(parameters)


def _before_unscaling(parameters: list[torch.Tensor]) -> None:
    for owner in owners_of(parameters):
        owner._before_unscaling()
