"""Saves and loads gradients that were accumulated for the next optimizer step."""

import weakref
from typing import Any

import torch

from ...errors import InvalidArgument
from ...optim.data_parallel import is_averaging
from ...runtime.torch_internals.fsdp import holds_back_gradients
from ..state_tree import parameters_of

NAME = "rank_gradients"  # in a snapshot; no user's object can have a name that begins with "rank"


class PendingGradients:
    """Saves and loads the gradients accumulated since the optimizer's last step. Right after a step there are none."""

    def __init__(self, model: Any, optimizer: torch.optim.Optimizer) -> None:
        self._model, self._optimizer = model, optimizer
        self._gradient_versions_at_step: dict[int, tuple[weakref.ref[torch.Tensor], int]] = {}
        self._record_versions()
        weak_self = weakref.ref(self)

        def on_step(*_: Any) -> None:
            if (this := weak_self()) is not None:
                this._record_versions()

        self._hook = optimizer.register_step_post_hook(on_step)

    def state_dict(self) -> dict[int, torch.Tensor]:
        """Returns the accumulated gradients by parameter index, or {} if there are none.

        Raises InvalidArgument while gradients are being averaged, or while fully_shard holds them back.
        """
        if is_averaging(self._optimizer):
            raise InvalidArgument(
                "Snapshot: gradients are being averaged; call save() after step(), or accumulate inside no_sync()"
            )
        if isinstance(self._model, torch.nn.Module) and holds_back_gradients(self._model):
            raise InvalidArgument("Snapshot: fully_shard holds back accumulated gradients; call save() after step()")
        gradients = self._gradients()
        same = all(self._is_unchanged_since_step(i, gradient) for i, gradient in gradients.items())
        # zero_grad(set_to_none=False) changes them too.
        return {} if same or not any(g.is_sparse or _local_shard(g).any() for g in gradients.values()) else gradients

    def load_state_dict(self, state: dict[int, Any]) -> None:
        for i, parameter in enumerate(parameters_of(self._optimizer)):
            if i in state:
                parameter.grad = state[i].to(parameter.device, parameter.dtype)

    def close(self) -> None:
        self._hook.remove()

    def _gradients(self) -> dict[int, torch.Tensor]:
        return {i: p.grad for i, p in enumerate(parameters_of(self._optimizer)) if p.grad is not None}

    def _is_unchanged_since_step(self, i: int, gradient: torch.Tensor) -> bool:
        if i not in self._gradient_versions_at_step:
            return False
        stepped, version = self._gradient_versions_at_step[i]
        return stepped() is gradient and version == _version(gradient)

    def _record_versions(self) -> None:
        self._gradient_versions_at_step = {i: (weakref.ref(g), _version(g)) for i, g in self._gradients().items()}


def _version(gradient: torch.Tensor) -> int:
    """Returns a counter of in-place changes. A DTensor and its shard count them separately, so this is their sum."""
    return gradient._version + _local_shard(gradient)._version


def _local_shard(gradient: torch.Tensor) -> torch.Tensor:
    """Returns a DTensor's local shard, or a plain tensor itself. fully_shard accumulates in the shard, and reading it
    needs no other rank."""
    return getattr(gradient, "_local_tensor", gradient)
