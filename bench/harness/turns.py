"""Alternates between the libraries that are compared, so that a change in the machine's speed affects them equally."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from pycoll import Communicator


class Seconds(float):
    """What an act returns if it has timed the relevant part of itself."""


def rotated[T](items: Sequence[T], turn: int) -> list[T]:
    """The order of round number `turn`: each round begins one item later than the one before."""
    first = turn % max(1, len(items))
    return [*items[first:], *items[:first]]


def take_turns[T](
    items: Sequence[T], rounds: int, sample: Callable[[T], float], *, rotate: bool = False, warmup: int = 0
) -> np.ndarray:
    """Samples each item once a round. The result has a row for each round after the warm-up, and a column an item."""
    samples = np.empty((warmup + rounds, len(items)))
    for turn in range(-warmup, rounds):
        for index in rotated(range(len(items)), turn if rotate else 0):
            samples[warmup + turn, index] = sample(items[index])
    return samples[warmup:]


def slowest_in_turns[T](
    comm: Communicator, acts: Mapping[T, Callable[[], object]], rounds: int, *, rotate: bool = False, warmup: int = 0
) -> dict[T, np.ndarray]:
    """For each act, the slowest rank's seconds in each round. All ranks begin an act at once."""

    def sample(act: Callable[[], object]) -> float:
        comm.barrier()
        begin = time.perf_counter()
        result = act()
        return result if isinstance(result, Seconds) else time.perf_counter() - begin

    seconds = take_turns(list(acts.values()), rounds, sample, rotate=rotate, warmup=warmup)
    return dict(zip(acts, comm.allreduce(seconds, "max").T, strict=True))
