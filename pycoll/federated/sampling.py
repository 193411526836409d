"""Client sampling: which clients a round selects, and which of them drop out in a simulation."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from ..base.arguments import check_whole
from .ranges import check_fraction


class Sample:
    """Base class of the client sampling strategies. Use one of the subclasses."""

    def draw(self, random: np.random.Generator, clients: int) -> list[int]:
        """Returns the client numbers selected for a round, in ascending order."""
        raise NotImplementedError

    def rate(self, clients: int) -> float:
        """Returns the expected fraction of clients selected per round."""
        raise NotImplementedError

    def most(self, clients: int) -> int:
        """Returns the maximum number of clients selected per round."""
        return clients


@dataclass(frozen=True)
class Everyone(Sample):
    """Selects every client in every round."""

    def draw(self, random: np.random.Generator, clients: int) -> list[int]:
        return list(range(clients))

    def rate(self, clients: int) -> float:
        return 1.0


@dataclass(frozen=True)
class Uniform(Sample):
    """Selects `count` clients uniformly at random."""

    count: int

    def __post_init__(self) -> None:
        check_whole("Uniform", "count", self.count, 1)

    def draw(self, random: np.random.Generator, clients: int) -> list[int]:
        return sorted(int(i) for i in random.choice(clients, self.most(clients), replace=False))

    def rate(self, clients: int) -> float:
        return self.most(clients) / clients

    def most(self, clients: int) -> int:
        return min(self.count, clients)


@dataclass(frozen=True)
class Poisson(Sample):
    """Selects each client independently with `probability`, as privacy accounting assumes."""

    probability: float

    def __post_init__(self) -> None:
        check_fraction("Poisson", "probability", self.probability)

    def draw(self, random: np.random.Generator, clients: int) -> list[int]:
        return [int(i) for i in np.flatnonzero(random.random(clients) < self.probability)]

    def rate(self, clients: int) -> float:
        return self.probability


#: True if the client drops out of the round after it was asked: f(round, client).
Dropout = Callable[[int, int], bool]


@dataclass(frozen=True)
class RandomDropout:
    """Each client of a round drops out with `probability`, as determined by the seed."""

    probability: float
    seed: int = 0

    def __call__(self, round: int, client: int) -> bool:
        return bool(np.random.default_rng([self.seed, round, client]).random() < self.probability)
