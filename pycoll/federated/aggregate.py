"""Aggregation rules, which combine the clients' updates: the weighted mean, and rules that are robust to outliers."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from ..base.arguments import check_whole
from ..base.logger import counted
from ..errors import InvalidArgument

_BLOCK = 1 << 15  # elements


class TooFewUpdates(InvalidArgument):
    """Raised by an aggregation rule that has too few updates to meet its guarantee. The round is discarded."""


class Accumulator(Protocol):
    """Takes the updates of one round, in the order of the clients' numbers."""

    def add(self, update: np.ndarray, weight: int) -> None:
        """Adds one client's update, which is finite."""

    def result(self) -> np.ndarray:
        """Returns the aggregate as float64[count]. Needs at least one update, and may raise TooFewUpdates."""


class Aggregate:
    """Base class of the aggregation rules. Use one of the subclasses."""

    def __call__(self, updates: np.ndarray, weights: np.ndarray) -> np.ndarray:
        """Combines updates[clients, count], in order of the clients' numbers, and weights[clients] into float64[count].

        All inputs are finite. May raise TooFewUpdates.
        """
        raise NotImplementedError

    def accumulator(self, parameters: np.ndarray, round: int) -> Accumulator:
        """Returns the Accumulator for a round whose clients train from `parameters`.

        The default one keeps all updates, and passes them to __call__() at the end.
        """
        return _StackingAccumulator(self)

    def fewest_updates(self) -> int:
        """Returns the minimum number of updates. A deployed server begins no round with fewer parties."""
        return 1


class _StackingAccumulator:
    def __init__(self, rule: Aggregate) -> None:
        self._rule = rule
        self._updates: list[np.ndarray] = []
        self._weights: list[int] = []

    def add(self, update: np.ndarray, weight: int) -> None:
        self._updates.append(update)
        self._weights.append(weight)

    def result(self) -> np.ndarray:
        updates, self._updates = np.stack(self._updates), []
        return self._rule(updates, np.array(self._weights, np.float64))


class RunningMean:
    """An Accumulator for the weighted mean. It keeps only a running sum, not the updates."""

    def __init__(self, count: int) -> None:
        self._total, self._weight = np.zeros(count), 0.0

    def add(self, update: np.ndarray, weight: float) -> None:
        for block in blocks(update.size):
            weighted = np.multiply(update[block], weight, dtype=np.float64)
            self._total[block] += weighted
        self._weight += weight

    def result(self) -> np.ndarray:
        self._total /= self._weight
        return self._total


def blocks(count: int) -> Iterator[slice]:
    """Returns slices that split an array into blocks whose temporaries stay in a core's cache."""
    return (slice(begin, begin + _BLOCK) for begin in range(0, count, _BLOCK))


def is_finite(array: np.ndarray) -> bool:
    return all(np.isfinite(array[block]).all() for block in blocks(array.size))


@dataclass(frozen=True)
class Mean(Aggregate):
    """The mean, weighted by samples (FedAvg, McMahan et al. 2017). One client can shift it arbitrarily."""

    def __call__(self, updates: np.ndarray, weights: np.ndarray) -> np.ndarray:
        mean = RunningMean(updates.shape[1])
        for update, weight in zip(updates, weights, strict=True):
            mean.add(update, weight)
        return mean.result()

    def accumulator(self, parameters: np.ndarray, round: int) -> Accumulator:
        """Returns a running mean, which adds each update on arrival, unless a subclass overrides __call__()."""
        return RunningMean(parameters.size) if type(self).__call__ is Mean.__call__ else _StackingAccumulator(self)


@dataclass(frozen=True)
class Median(Aggregate):
    """The coordinate-wise median; unweighted (Yin et al. 2018). Robust if fewer than half the clients are faulty."""

    def __call__(self, updates: np.ndarray, weights: np.ndarray) -> np.ndarray:
        return np.median(updates, axis=0).astype(np.float64)


@dataclass(frozen=True)
class TrimmedMean(Aggregate):
    """The unweighted coordinate-wise mean after trimming a fraction `trim` at each end (Yin et al. 2018).

    Needs at least 1 / trim clients; with that many, one value is dropped at each end.
    """

    trim: float = 0.1

    def __post_init__(self) -> None:
        if not 0 <= self.trim < 0.5:
            raise InvalidArgument(f"TrimmedMean: trim is {self.trim!r}, wanted at least 0 and below 0.5")

    def __call__(self, updates: np.ndarray, weights: np.ndarray) -> np.ndarray:
        cut = int(self.trim * len(updates))
        if self.trim and not cut:
            raise TooFewUpdates(
                f"TrimmedMean: {counted(len(updates), 'client')} reported, wanted at least {self.fewest_updates()} "
                f"for trim {self.trim:g}"
            )
        kept = np.sort(updates, axis=0)[cut : len(updates) - cut]
        return kept.mean(axis=0, dtype=np.float64)

    def fewest_updates(self) -> int:
        """Returns the smallest number of updates of which one is trimmed at each end."""
        return math.ceil(1 / self.trim) if self.trim else 1


@dataclass(frozen=True)
class Krum(Aggregate):
    """The mean of the `keep` updates that lie closest to their neighbours; unweighted (Blanchard et al. 2017).

    faulty: the number of faulty clients to tolerate per round; a round needs at least 2 * faulty + 3 updates.
    keep: 1 is Krum, more is Multi-Krum.
    """

    faulty: int
    keep: int = 1

    def __post_init__(self) -> None:
        check_whole("Krum", "faulty", self.faulty, 0)
        check_whole("Krum", "keep", self.keep, 1)

    def __call__(self, updates: np.ndarray, weights: np.ndarray) -> np.ndarray:
        clients = len(updates)
        if clients < self.fewest_updates():
            raise TooFewUpdates(
                f"Krum: {counted(clients, 'client')} reported, wanted at least {self.fewest_updates()} for faulty "
                f"{self.faulty} and keep {self.keep}"
            )
        points = updates.astype(np.float64)
        squares = (points**2).sum(axis=1)
        distances = squares[:, None] + squares[None, :] - 2 * points @ points.T
        distances[~np.isfinite(distances)] = np.inf  # an update that is not finite is nobody's neighbour
        np.fill_diagonal(distances, np.inf)
        scores = np.sort(distances, axis=1)[:, : clients - self.faulty - 2].sum(axis=1)
        kept = np.sort(np.argsort(scores, kind="stable")[: self.keep])
        return updates[kept].mean(axis=0, dtype=np.float64)

    def fewest_updates(self) -> int:
        """Returns 2 * faulty + 3, or `keep` if that is larger."""
        return max(2 * self.faulty + 3, self.keep)
