"""Alternates between the libraries that are compared, so that a change in the machine's speed affects them equally."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

import numpy as np

if TYPE_CHECKING:
    from pycoll import Communicator

T = TypeVar("T")


def rotated(items: Sequence[T], turn: int) -> list[T]:
    """The order of round number `turn`: each round begins one item later than the one before."""
    first = turn % max(1, len(items))
    return [*items[first:], *items[:first]]


def take_turns(
    items: Sequence[T], rounds: int, sample: Callable[[T], float], *, rotate: bool = False, warmup: int = 0
) -> np.ndarray:
    """Samples each item once a round. The result has a row for each round after the warm-up, and a column an item."""
    samples = np.empty((warmup + rounds, len(items)))
    for turn in range(-warmup, rounds):
        for index in rotated(range(len(items)), turn if rotate else 0):
            samples[warmup + turn, index] = sample(items[index])
    return samples[warmup:]


def seconds_after_barrier(comm: Communicator, call: Callable[[], object]) -> float:
    """This rank's time for a call that all ranks begin at once."""
    comm.barrier()
    begin = time.perf_counter()
    call()
    return time.perf_counter() - begin
