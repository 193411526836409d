"""Helpers for delay=1, under which the wrapped optimizer steps twice for each step() of the script.

A trial step predicts the next weights at once. The real step follows when the averaged gradients arrive.
"""

import copy
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

Options = list[dict[str, Any]]  # of each parameter group


def options_of(optimizer: torch.optim.Optimizer) -> Options:
    """Returns a snapshot of each parameter group's options.

    Options that are tensors are cloned, since schedulers overwrite them in place.
    """
    return [
        {key: value.clone() if isinstance(value, torch.Tensor) else value for key, value in group.items()}
        for group in optimizer.param_groups
    ]


@contextmanager
def former_options(optimizer: torch.optim.Optimizer, options: Options) -> Iterator[None]:
    """Temporarily sets the parameter groups' options back to `options`, a snapshot from options_of().

    If the optimizer changes an option inside the context, that persists, unless the option had to be set back.
    """
    present = []
    for group, saved in zip(optimizer.param_groups, options, strict=False):
        changed = {key: value for key, value in saved.items() if key in group and not _is_same(group[key], value)}
        present.append({key: group[key] for key in changed})
        group.update(changed)
    try:
        yield
    finally:
        for group, current in zip(optimizer.param_groups, present, strict=False):
            group.update(current)


def _is_same(current: Any, saved: Any) -> bool:
    are_tensors = isinstance(current, torch.Tensor) and isinstance(saved, torch.Tensor)
    return torch.equal(current, saved) if are_tensors else current is saved


class TrialStep:
    """A callable that steps the optimizer with a throwaway copy of its state, so that only the parameters change."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        # These are the last copies in host memory, where new ones would cost page faults in every step.
        self._host_state_buffers: dict[tuple[int, Any], torch.Tensor] = {}

    def __call__(self) -> None:
        optimizer = self._optimizer
        attributes = dict(vars(optimizer))
        state = {p: {key: self._copy(p, key, x) for key, x in values.items()} for p, values in optimizer.state.items()}
        try:
            optimizer.state, optimizer.param_groups = defaultdict(dict, state), options_of(optimizer)
            optimizer.step()
        finally:
            vars(optimizer).update(attributes)

    def _copy(self, parameter: torch.Tensor, key: Any, value: Any) -> Any:
        if type(value) is not torch.Tensor:
            return copy.deepcopy(value)
        if not value.is_cpu:
            return value.clone()
        spare = self._host_state_buffers.get(place := (id(parameter), key))
        if spare is None or (spare.shape, spare.stride(), spare.dtype) != (value.shape, value.stride(), value.dtype):
            spare = self._host_state_buffers[place] = torch.empty_like(value)
        return spare.copy_(value.detach())
