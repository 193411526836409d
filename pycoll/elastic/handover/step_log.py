"""Logs an optimizer's steps so that another optimizer can replay them, like a database's write-ahead log."""

import copy
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from ...data import by_index
from ..state_tree import parameters_of
from .pieces import bytes_of


@dataclass(frozen=True)
class Step:
    """One logged optimizer step.

    options: each parameter group's options, such as its learning rate.
    has: for each parameter, whether it had a gradient.
    share: this rank's slices of the gradients (see share_of), each encoded by pack().
    """

    options: list[dict[str, Any]]
    has: list[bool]
    share: list[np.ndarray]


class StepLog:
    """Logs the steps of an optimizer whose gradients are the same on `ranks` ranks. Each rank logs 1/ranks of them.

    most_bytes: the limit of the log's size. The log is discarded if it would exceed that, or if a step has a closure.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, rank: int, ranks: int, most_bytes: int) -> None:
        self._rank, self._ranks, self._bytes_left = rank, ranks, most_bytes
        self._steps: list[Step] | None = []
        self._lock = threading.Lock()
        self._step_hook = optimizer.register_step_pre_hook(self._record_step)

    def step(self, number: int) -> Step | None:
        """Returns step `number`, or None if it has not been taken yet. Raises LookupError if the log was discarded."""
        with self._lock:
            if self._steps is None:
                raise LookupError("the step log was discarded")
            return self._steps[number] if number < len(self._steps) else None

    def close(self) -> None:
        """Discards the log and removes the hook. It must not be called during a step, when torch iterates over its
        hooks."""
        self._step_hook.remove()
        self._discard()

    def _discard(self) -> None:
        with self._lock:
            self._steps = None

    @torch.no_grad()
    def _record_step(
        self, optimizer: torch.optim.Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]
    ) -> None:
        if self._steps is None:
            return
        gradients = [p.grad for p in parameters_of(optimizer)]
        share = [pack(part) for part in share_of([g for g in gradients if g is not None], self._rank, self._ranks)]
        self._bytes_left -= sum(part.nbytes for part in share)
        if self._bytes_left < 0 or len(arguments) > 1 or keywords.get("closure"):
            self._discard()
            return
        options = [
            {name: copy.deepcopy(v) for name, v in g.items() if name != "params"} for g in optimizer.param_groups
        ]
        step = Step(options, [g is not None for g in gradients], share)
        with self._lock:
            self._steps.append(step)


def pack(gradient: torch.Tensor) -> np.ndarray:
    """Returns a copy of a flat tensor as uint8[bytes]. If most elements are zero, as after top-k, the copy is sparse
    and shorter than the tensor: it holds the positions and bits of the nonzero elements."""
    words = _as_unsigned(gradient.cpu().contiguous())
    nonzero, entry = words != 0, _sparse_entry_dtype(words)
    if 2 * np.count_nonzero(nonzero) * entry.itemsize >= words.nbytes:
        return words.copy().view(np.uint8)
    positions = np.flatnonzero(nonzero)
    entries = np.empty(len(positions), entry)
    entries["position"], entries["word"] = positions, words[positions]
    return entries.view(np.uint8)


def unpack(packed: np.ndarray, gradient: torch.Tensor) -> None:
    """Fills a flat tensor in host memory with the values that pack() has encoded in `packed`."""
    words = _as_unsigned(gradient)
    if packed.nbytes == words.nbytes:
        words[:] = packed.view(words.dtype)
    else:
        entries = packed.view(_sparse_entry_dtype(words))
        words[:] = 0
        words[entries["position"]] = entries["word"]


def _as_unsigned(tensor: torch.Tensor) -> np.ndarray:
    return bytes_of(tensor).view(f"u{min(tensor.itemsize, 8)}")


def _sparse_entry_dtype(words: np.ndarray) -> np.dtype:
    return np.dtype([("position", np.min_scalar_type(len(words))), ("word", words.dtype)])


def share_of(tensors: Sequence[torch.Tensor], rank: int, ranks: int) -> list[torch.Tensor]:
    """Splits the concatenated `tensors` evenly over `ranks` ranks, and returns `rank`'s part as flat slices.

    The sizes of the ranks' parts differ by at most one element.
    """
    own_range = by_index(sum(tensor.numel() for tensor in tensors), ranks)[rank]
    offset, parts = 0, []
    for tensor in tensors:
        first, last = max(own_range.start - offset, 0), min(own_range.stop - offset, tensor.numel())
        if first < last:
            parts.append(tensor.reshape(-1)[first:last])
        offset += tensor.numel()
    return parts


def take_step(
    optimizer: torch.optim.Optimizer, options: Iterable[dict[str, Any]], gradients: Sequence[torch.Tensor | None]
) -> None:
    """Replays one logged step on `optimizer`, and then clears its gradients."""
    for group, group_options in zip(optimizer.param_groups, options, strict=True):
        group.update(group_options)
    parameters = parameters_of(optimizer)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = None if gradient is None else gradient.to(parameter.device)
    optimizer.step()
    for parameter in parameters:
        parameter.grad = None
