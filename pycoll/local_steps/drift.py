"""Stops local steps if the hosts' data differ too much for them.

A host's *deviation* is its pseudo-gradient minus the hosts' mean. On shuffled data it is noise, and unrelated to that
of two rounds before; the round in between shares the optimizer's momentum with both. Hosts with different data keep
deviating in the same direction. That does harm if the deviations far outweigh the mean, so that the sparse messages
carry little else, or if the hosts undo each other's progress. In the training suite, different classes of images exceed
these limits, and different topics of one language do not.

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
# Deviations whose square is so many times the mean's may have this cosine.
_OUTWEIGHING_FACTOR, _MAX_OUTWEIGHING_COSINE = 2.0, 0.8
# Hosts oppose each other if their mean's square is below this share of what independent noise would leave.
_OPPOSED_SHARE, _MAX_OPPOSED_COSINE = 0.8, 0.4
_LEAST_RATE = 0.25  # A round counts only from this share of the highest learning rate so far.


class DriftWatch:
    """Compares the hosts' deviations, by an all-reduce of five numbers in each round that the next round reads.

    limits: those of all fragments, which have the deviations' sketches.
    """

    def __init__(self, comm: Communicator, hosts: Hosts, limits: Sequence[StepLimit]) -> None:
        self._comm, self._hosts, self._limits = comm, hosts, limits
        self._deviations: deque[torch.Tensor] = deque(maxlen=3)
        self._drifting_rounds, self._highest_rate = 0, 0.0
        self._work: Any = None

    def note_round(self, learning_rate: float) -> None:
        """Raises Error on all ranks if the hosts keep drifting apart. Collective."""
        if self._work is not None:
            self._judge(*self._work.result().tolist())
        sketches = torch.cat([torch.stack([each.deviation, each.mean]) for each in self._limits], 1)
        now, mean = sketches.cpu().double()
        self._deviations.append(now)
        if len(self._deviations) == self._deviations.maxlen:
            then = self._deviations[0]
            numbers = torch.stack([now @ then, now @ now, then @ then, mean @ mean, now.new_tensor(learning_rate)])
            self._work = self._comm.allreduce(numbers, op="avg", wait=False)

    def _judge(self, product: float, now: float, then: float, mean: float, rate: float) -> None:
        """Takes the hosts' means of two deviations' product and squares, of the mean's square, and of the rate."""
        cosine = product / math.sqrt(now * then) if now * then > 0 else 0.0
        are_opposed = mean < _OPPOSED_SHARE * (now + mean) / self._hosts.count and cosine > _MAX_OPPOSED_COSINE
        outweigh = now > _OUTWEIGHING_FACTOR * mean and cosine > _MAX_OUTWEIGHING_COSINE
        self._highest_rate = max(self._highest_rate, rate)
        is_drifting = (are_opposed or outweigh) and rate >= _LEAST_RATE * self._highest_rate
        self._drifting_rounds = self._drifting_rounds + 1 if is_drifting else 0
        if self._drifting_rounds == _MAX_ROUNDS:
            raise Error(
                f"{CALLER}: the hosts have drifted apart in the same directions for {_MAX_ROUNDS} rounds, as they do "
                "with different classes or one fixed batch each, and local steps would give a poor model; shuffle the "
                "data across the hosts, or use --codec in its place"
            )
