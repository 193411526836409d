"""Stops local steps if the hosts' data differ too much for them.

A host's *deviation* is its pseudo-gradient minus the hosts' mean. On shuffled data it is noise, and unrelated to that
of two rounds before; the round in between shares the optimizer's momentum with both. Hosts with different classes keep
deviating in the same direction. That does harm if the deviations outweigh the mean, so that the sparse messages carry
little else, or if the hosts undo each other's progress.

Short steps do little harm, but their deviations are always more alike. So the end of a decaying schedule is not judged.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import Any

import torch

from ..comm import Communicator
from ..errors import Error
from ..optim.local.step_limit import StepLimit
from .hosts import CALLER, Hosts

_MAX_ROUNDS = 6  # The job stops after so many rounds in a row beyond a limit.
_MAX_COSINE = 0.8  # This limits the cosine between deviations that outweigh the mean.
# Hosts oppose each other if their mean's square is below this share of what independent noise would leave.
_OPPOSED_SHARE, _MAX_OPPOSED_COSINE = 0.8, 0.5
_LEAST_SQUARE = 0.1  # A round counts only if the deviations' square is at least this share of its largest so far.


class DriftWatch:
    """Compares the hosts' deviations, by an all-reduce of four numbers in each round that the next round reads.

    limits: those of all fragments, which have the deviations' sketches.
    """

    def __init__(self, comm: Communicator, hosts: Hosts, limits: Sequence[StepLimit]) -> None:
        self._comm, self._hosts, self._limits = comm, hosts, limits
        self._deviations: deque[torch.Tensor] = deque(maxlen=3)
        self._drifting_rounds, self._largest_square = 0, 0.0
        self._work: Any = None

    def note_round(self) -> None:
        """Raises Error on all ranks if the hosts keep drifting apart. Collective."""
        if self._work is not None:
            self._judge(*self._work.result().tolist())
        sketches = torch.cat([torch.stack([each.deviation, each.mean]) for each in self._limits], 1)
        now, mean = sketches.cpu().double()
        self._deviations.append(now)
        if len(self._deviations) == self._deviations.maxlen:
            then = self._deviations[0]
            products = torch.stack([now @ then, now @ now, then @ then, mean @ mean])
            self._work = self._comm.allreduce(products, op="avg", wait=False)

    def _judge(self, product: float, now: float, then: float, mean: float) -> None:
        """Takes the hosts' means of the product of two deviations, of their squares, and of the mean's square."""
        is_opposed = mean < _OPPOSED_SHARE * (now + mean) / self._hosts.count
        most = _MAX_OPPOSED_COSINE if is_opposed else _MAX_COSINE
        self._largest_square = max(self._largest_square, now)
        is_drifting = now > max(mean, _LEAST_SQUARE * self._largest_square) and product > most * math.sqrt(now * then)
        self._drifting_rounds = self._drifting_rounds + 1 if is_drifting else 0
        if self._drifting_rounds == _MAX_ROUNDS:
            raise Error(
                f"{CALLER}: the hosts have drifted apart in the same directions for {_MAX_ROUNDS} rounds, as they do "
                "with different classes or one fixed batch each, and local steps would give a poor model; shuffle the "
                "data across the hosts, or use --codec in its place"
            )
