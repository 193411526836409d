"""The metrics that a client reports as one vector, and how the server combines the vectors of all clients."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from .keras_metrics import MetricStates

SECURE_RANGE = 2.0**32  # the largest count, or part of a metric times its samples, in a secure sum
PARTS = 3  # into which split() cuts each number
_BASE = SECURE_RANGE / 2


@dataclass(frozen=True)
class Summary:
    """The layout of the vector in which a client reports its metrics.

    The vector begins with the value of each metric. With `states`, two more parts follow. The first is a flag for each
    metric, which is 1 if its value cannot be computed from the state variables. The second is those variables, divided
    by the client's sample count so that every element is a mean.

    names: the metrics' names.
    states: the state variables of a Keras model's metrics, if they are reported.
    not_means: the metrics, such as AUC, whose mean over clients is not their value over all samples.
    """

    names: tuple[str, ...] = ()
    states: MetricStates | None = None
    not_means: frozenset[str] = frozenset()

    @property
    def length(self) -> int:
        return len(self.names) + (len(self.names) + self.states.count if self.states else 0)

    def vector(self, values: Mapping[str, float], samples: int) -> np.ndarray:
        """Returns the vector that reports a client's metric `values`.

        Call it right after the client has computed them, since it reads the metrics' current state variables.
        """
        if not samples:
            return np.zeros(self.length)
        means = np.array([values.get(name, np.nan) for name in self.names], np.float64)
        if not self.states:
            return means
        states, explained = self.states.read(values)
        flags = np.array([name not in explained for name in self.names])
        return np.concatenate([means, flags, states / samples])


def split(vector: np.ndarray, samples: int) -> np.ndarray:
    """Encodes a vector for a secure sum, which has a small range and no NaN.

    Each number times `samples` is written as high * _BASE + low. The result has all low parts, then all high parts,
    then flags for the numbers that are not finite or are still too large. Ordinary numbers have only a low part, so the
    three sums reveal no more than a plain sum would.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        fits = np.abs(sums := vector * samples) < _BASE**2
    low, high = np.modf(np.where(fits, sums, 0) / _BASE)
    return np.concatenate([low * _BASE, high, ~fits]) / max(samples, 1)


class Totals:
    """Sums the clients' metric vectors, each weighted by its client's sample count."""

    def __init__(self, summary: Summary) -> None:
        self.summary = summary
        self.sums, self.samples = np.zeros(summary.length), 0

    def add(self, vector: np.ndarray, samples: int) -> None:
        if samples:
            with np.errstate(over="ignore", invalid="ignore"):
                self.sums += samples * vector
            self.samples += samples

    def add_split(self, sums: np.ndarray, samples: int) -> None:
        """Adds the result of a secure sum: the total over clients of split()'s vector times the samples."""
        low, high, flags = sums.reshape(PARTS, -1)
        self.sums += np.where(np.rint(flags), np.nan, np.rint(high) * _BASE + low)
        self.samples += samples

    def results(self) -> tuple[dict[str, float], list[str]]:
        """Returns the metrics over all samples, and the names of those that cannot be computed from the sums."""
        names, states = self.summary.names, self.summary.states
        if not self.samples:
            return {}, []
        means = zip(names, (self.sums / self.samples).tolist(), strict=False)
        found = {name: x for name, x in means if name not in self.summary.not_means and math.isfinite(x)}
        if states and np.isfinite(sums := self.sums[2 * len(names) :]).all():
            flags = dict(zip(names, self.sums[len(names) :], strict=False))
            found |= {name: value for name, value in states.results(sums).items() if flags.get(name) == 0}
        return {name: found[name] for name in names if name in found}, [name for name in names if name not in found]
