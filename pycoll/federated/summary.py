"""The metrics that a client reports as one vector, and how the server combines the vectors of all clients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from .keras_metrics import MetricStates


@dataclass(frozen=True)
class Summary:
    """A vector has the value of each name. With `states`, it goes on with a flag for each name, which is 1 if the
    states do not give that value, and then with the states. Those are divided by the samples, so all is a mean.

    not_means: the names for which the mean over clients is not the value over all samples.
    """

    names: tuple[str, ...] = ()
    states: MetricStates | None = None
    not_means: frozenset[str] = frozenset()

    @property
    def length(self) -> int:
        return len(self.names) + (len(self.names) + self.states.count if self.states else 0)

    def vector(self, values: Mapping[str, float], samples: int, *, is_secure: bool = False) -> np.ndarray:
        """Call it right after the client has computed these values. A secure sum cannot take what is not finite."""
        if not samples:
            return np.zeros(self.length)
        means = np.array([values.get(name, np.nan) for name in self.names], np.float64)
        if not self.states:
            return means
        states, explained = self.states.read(values)
        flags = np.array([name not in explained for name in self.names])
        if is_secure:
            means[~flags & ~np.isfinite(means)] = 0
        return np.concatenate([means, flags, states / samples])


class Totals:
    """Adds up vectors, weighted by their samples. An element that is not finite at a client is left out there."""

    def __init__(self, summary: Summary) -> None:
        self.summary = summary
        self.sums, self.weights = np.zeros(summary.length), np.zeros(summary.length)

    def add(self, vector: np.ndarray, samples: int) -> list[str]:
        """Returns the names to which the client adds nothing."""
        with np.errstate(over="ignore", invalid="ignore"):
            is_defined = np.isfinite(sums := samples * vector)
        self.sums += np.where(is_defined, sums, 0)
        self.weights += samples * is_defined
        names = self.summary.names
        by_states = vector[len(names) : 2 * len(names)] == 0 if self.summary.states else [False] * len(names)
        return [name for i, name in enumerate(names) if not (is_defined[i] or by_states[i])]

    def results(self) -> tuple[dict[str, float], list[str]]:
        """The metrics, and the names of those that are only means over clients although that is not exact."""
        names, states = self.summary.names, self.summary.states
        if not self.weights.any():
            return {}, []
        means = np.divide(self.sums, self.weights, out=np.full_like(self.sums, np.nan), where=self.weights > 0)
        results, exact = dict(zip(names, means.tolist(), strict=False)), {}
        if states:
            flags = dict(zip(names, self.sums[len(names) :], strict=False))
            computed = states.results(self.sums[2 * len(names) :])
            exact = {name: value for name, value in computed.items() if flags.get(name) == 0}
        return results | exact, [name for name in names if name in self.summary.not_means and name not in exact]
