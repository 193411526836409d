"""The steps that an optimizer takes, written down so that another one can take them later, as from a database's
write-ahead log."""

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
    """options: of each parameter group. has: whether each parameter had a gradient. share: this rank's part of all
    gradients, each as pack() gives it."""

    options: list[dict[str, Any]]
    has: list[bool]
    share: list[np.ndarray]


class StepLog:
    """Of an optimizer whose gradients are the same on `ranks` ranks, each of which keeps its share of them.

    most_bytes: to keep; a log that would be longer is given up, and so is that of a closure.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, rank: int, ranks: int, most_bytes: int) -> None:
        self._rank, self._ranks, self._left = rank, ranks, most_bytes
        self._steps: list[Step] | None = []
        self._lock = threading.Lock()
        self._handle = optimizer.register_step_pre_hook(self._note)

    def step(self, number: int) -> Step | None:
        """None if it has not been taken yet. Raises LookupError if the log was given up."""
        with self._lock:
            if self._steps is None:
                raise LookupError("the step log was discarded")
            return self._steps[number] if number < len(self._steps) else None

    def close(self) -> None:
        """Lets go of the steps, and of the optimizer. Not during a step: torch is going through its hooks then."""
        self._handle.remove()
        self._give_up()

    def _give_up(self) -> None:
        with self._lock:
            self._steps = None

    @torch.no_grad()
    def _note(self, optimizer: torch.optim.Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        if self._steps is None:
            return
        gradients = [p.grad for p in parameters_of(optimizer)]
        mine = [pack(part) for part in share_of([g for g in gradients if g is not None], self._rank, self._ranks)]
        self._left -= sum(part.nbytes for part in mine)
        if self._left < 0 or len(arguments) > 1 or named.get("closure"):
            self._give_up()
            return
        options = [
            {name: copy.deepcopy(v) for name, v in g.items() if name != "params"} for g in optimizer.param_groups
        ]
        step = Step(options, [g is not None for g in gradients], mine)
        with self._lock:
            self._steps.append(step)


def pack(gradient: torch.Tensor) -> np.ndarray:
    """A copy of a flat tensor, uint8[bytes]. Where most elements are zero, as after top-k, it is shorter than the
    tensor: the positions of the others, and their bits."""
    words = _words(gradient.cpu().contiguous())
    nonzero, entry = words != 0, _entry(words)
    if 2 * np.count_nonzero(nonzero) * entry.itemsize >= words.nbytes:
        return words.copy().view(np.uint8)
    positions = np.flatnonzero(nonzero)
    entries = np.empty(len(positions), entry)
    entries["position"], entries["word"] = positions, words[positions]
    return entries.view(np.uint8)


def unpack(packed: np.ndarray, gradient: torch.Tensor) -> None:
    """Fills a flat tensor in host memory with what pack() was given."""
    words = _words(gradient)
    if packed.nbytes == words.nbytes:
        words[:] = packed.view(words.dtype)
    else:
        entries = packed.view(_entry(words))
        words[:] = 0
        words[entries["position"]] = entries["word"]


def _words(tensor: torch.Tensor) -> np.ndarray:
    return bytes_of(tensor).view(f"u{min(tensor.itemsize, 8)}")


def _entry(words: np.ndarray) -> np.dtype:
    return np.dtype([("position", np.min_scalar_type(len(words))), ("word", words.dtype)])


def share_of(tensors: Sequence[torch.Tensor], rank: int, ranks: int) -> list[torch.Tensor]:
    """Views of this rank's part of their elements: as many as any other's, but for one."""
    mine = by_index(sum(tensor.numel() for tensor in tensors), ranks)[rank]
    at, parts = 0, []
    for tensor in tensors:
        first, last = max(mine.start - at, 0), min(mine.stop - at, tensor.numel())
        if first < last:
            parts.append(tensor.reshape(-1)[first:last])
        at += tensor.numel()
    return parts


def take_step(
    optimizer: torch.optim.Optimizer, options: Iterable[dict[str, Any]], gradients: Sequence[torch.Tensor | None]
) -> None:
    """What the optimizer of the log did, done by another one, which has no gradients afterwards."""
    for group, its in zip(optimizer.param_groups, options, strict=True):
        group.update(its)
    parameters = parameters_of(optimizer)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = None if gradient is None else gradient.to(parameter.device)
    optimizer.step()
    for parameter in parameters:
        parameter.grad = None
