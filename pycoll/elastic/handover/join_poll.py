"""The status that the members all-reduce in every Handover.grow(): their step, and flags about pending joins."""

from typing import NamedTuple

import numpy as np


class JoinPoll(NamedTuple):
    """One member's step and join flags in Handover.grow(), or the result of all-reducing those of all members with max.

    It is encoded in 32 bytes, one cache line. So the four flags are packed in pairs into two numbers, and if the first
    flag of a pair is set, the second one is lost.
    """

    earliest: int  # step
    latest: int
    asking: bool  # A process asks where it can fetch the state.
    is_stale: bool  # A follower needs a new communicator.
    waiting: bool  # A process waits to be admitted.
    fetching: bool  # A process has been answered, and does not wait yet.

    def encode(self) -> np.ndarray:
        pairs = (self.asking, self.is_stale), (self.waiting, self.fetching)
        return np.array([self.latest, -self.earliest, *(2 if first else int(second) for first, second in pairs)])

    @classmethod
    def decode(cls, numbers: np.ndarray) -> JoinPoll:
        latest, negated, first, second = numbers.tolist()
        return cls(-negated, latest, first == 2, first == 1, second == 2, second == 1)
