"""The norm of sharded gradients for PYCOLL_INVARIANT=1, whose bits do not depend on where the shards are cut."""

import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch

from ...comm import Communicator

_DIGIT_BITS, _DIGITS = 26, 3  # A term has so many digits of so many bits, and int64 holds the sum of 2**36 such digits.
_BLOCK_ELEMENTS = 1 << 18  # So many elements are widened at a time.


def invariant_norm(comm: Communicator, shards: Sequence[tuple[str, torch.Tensor]], order: float) -> float:
    """Returns the norm over all ranks' gradient shards, with the same bits however they are sharded. Collective.

    The terms are scaled by the largest one and added in fixed point, because sums of integers are exact in any order.

    shards: this rank's gradient shards, each with its parameter's name.
    """
    if order == 0:  # Torch then counts the gradients that are not all zero.
        return float(len(set().union(*comm.allgather_object({name for name, shard in shards if shard.any()}))))

    def magnitudes() -> Iterator[torch.Tensor]:
        return (
            block.abs() for _, shard in shards if shard.numel() for block in shard.reshape(-1).split(_BLOCK_ELEMENTS)
        )

    peaks = [float(block.max() if order > 0 else -block.min()) for block in magnitudes()]
    peak = float(comm.allgather(np.array([np.max(peaks, initial=0 if order > 0 else -math.inf)])).max())
    if math.isinf(order) or not 0 < abs(peak) < math.inf:
        return abs(peak)
    sums = np.zeros(_DIGITS, np.int64)
    for block in magnitudes():
        rest = block.double().div_(abs(peak)).pow_(order)
        for digit in range(_DIGITS):
            sums[digit] += int(rest.mul_(1 << _DIGIT_BITS).long().sum())
            rest.frac_()
    total = math.fsum(math.ldexp(each, -_DIGIT_BITS * place) for place, each in enumerate(comm.allreduce(sums), 1))
    return float(abs(peak) * np.power(total, 1 / order))
