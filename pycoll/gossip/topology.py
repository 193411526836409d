"""Gossip topologies, which compute each rank's peers and do not communicate.

At a step rank i sends to the ranks peers(i), and all that a rank holds is divided evenly: each of its peers takes
1 / (1 + peers) of it, and so does the rank itself. As a matrix W, x(t + 1) = W x(t); its columns sum to 1, so the sum
over ranks is preserved. If all ranks have the same in-degree and out-degree, rows sum to 1 too, and all ranks' values
converge to the mean. Otherwise (`balanced` is False) they converge to multiples of the mean, whose factors push-sum
divides out.
"""

import functools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import ClassVar

import numpy as np

from ..base.arguments import check_whole
from ..errors import InvalidArgument


class Topology:
    """Base class of all topologies. A custom topology overrides `peers` and declares its properties.

    balanced: whether all ranks have the same in-degree and out-degree.
    static: whether the peers are the same at every step.

    The topology's fields must be equal on all ranks, which Gossip checks. The result of `peers` for a step is validated
    when it is first used.
    """

    balanced: ClassVar[bool] = True
    static: ClassVar[bool] = True

    def peers(self, rank: int, size: int, step: int) -> Sequence[int]:
        """Returns the ranks that `rank` sends to at `step`, each once and never itself, the same on every rank."""
        raise NotImplementedError

    def period(self, size: int) -> int | None:
        """The number of steps after which the topology repeats, or None if it never does."""
        return 1 if self.static else None

    def check(self, size: int) -> None:
        """Raises InvalidArgument if the topology does not support `size` ranks."""

    def matrix(self, size: int, step: int = 0) -> np.ndarray:
        """The mixing matrix W of a step, float64[size, size]. Row i holds rank i's weights for incoming arrays."""
        matrix = np.zeros((size, size))
        for rank in range(size):
            peers = self.peers(rank, size, step)
            matrix[[rank, *peers], rank] = 1 / (1 + len(peers))
        return matrix

    def spectral_gap(self, size: int) -> float:
        """Returns 1 minus the factor by which the distance from consensus shrinks per step, asymptotically; 0 to 1.

        A periodic topology uses the second largest eigenvalue of W, or of the product over one period. A random
        topology uses that of the mean of W^T W over 1000 steps (Boyd et al., IEEE Trans. Inf. Theory 52(6), 2006). This
        gives the factor for the root mean square distance; single runs often converge slightly faster.
        """
        self.check(size)
        if size == 1:
            return 1.0
        period = self.period(size)
        if period is None:
            return 1 - math.sqrt(max(0.0, self.mean_square(size)))
        steps = (self.matrix(size, step) for step in range(period))
        product = functools.reduce(lambda product, matrix: matrix @ product, steps)
        # Columns sum to 1, so 1 is an eigenvalue with that left vector; this takes it out and leaves the others.
        rest = product - np.outer(np.full(size, 1 / size), np.ones(size))
        largest = np.abs(np.linalg.eigvals(rest)).max()
        # An eigenvalue of 0 comes out as rounding noise, which the root over a period would magnify.
        return float(1 - (largest if largest > size * 1e-12 else 0.0) ** (1 / period))

    def mean_square(self, size: int, steps: int = 1000) -> float:
        """Returns the factor by which one step shrinks the mean squared distance from consensus, in the worst case.

        It is the largest eigenvalue of the mean of W^T W over `steps` steps, where W is a step's mixing matrix. Only
        zero-sum vectors are considered, a subspace that W preserves.
        """
        centred = np.eye(size) - 1 / size
        matrices = (self.matrix(size, step) @ centred for step in range(steps))
        return float(np.linalg.eigvalsh(sum(matrix.T @ matrix for matrix in matrices) / steps)[-1])


@dataclass(frozen=True)
class Ring(Topology):
    """Sends to the next and the previous rank. Any number of ranks; the spectral gap falls as 1 / ranks²."""

    def peers(self, rank: int, size: int, step: int) -> Sequence[int]:
        return _distinct_peers(rank, ((rank + 1) % size, (rank - 1) % size))


@dataclass(frozen=True)
class Torus(Topology):
    """Sends to the four neighbours on a grid that wraps around; the spectral gap falls as 1 / ranks.

    rows: a divisor of the number of ranks. 0 picks the one nearest its square root, and fails for a prime number.
    """

    rows: int = 0

    def check(self, size: int) -> None:
        rows = self.rows
        check_whole("Torus", "rows", rows, 0)
        if rows == 1 or (rows and (size % rows or size // rows < 2)):
            raise InvalidArgument(f"Torus: {size} ranks do not make {rows} rows of two or more; wanted a divisor")
        if not rows and _divisor_near_root(size) == 1:
            raise InvalidArgument(
                f"Torus: {size} ranks do not form a grid of two or more rows; use Ring or Exponential"
            )

    def peers(self, rank: int, size: int, step: int) -> Sequence[int]:
        rows = self.rows or _divisor_near_root(size)
        columns = size // rows
        row, column = divmod(rank, columns)
        across = (row * columns + (column + d) % columns for d in (1, -1))
        along = ((row + d) % rows * columns + column for d in (1, -1))
        return _distinct_peers(rank, (*across, *along))


@dataclass(frozen=True)
class Exponential(Topology):
    """Sends to the ranks 1, 2, 4, 8, ... ahead (Ying et al., arXiv 2110.13363).

    Directed, but balanced. The spectral gap falls as 1 / log ranks.
    """

    def peers(self, rank: int, size: int, step: int) -> Sequence[int]:
        return _distinct_peers(rank, ((rank + (1 << k)) % size for k in range(_ceil_log2(size))))


@dataclass(frozen=True)
class OnePeerExponential(Topology):
    """Sends to one rank per step: 1 ahead, then 2, 4, 8, ... If the number of ranks is a power of two, log2(ranks)
    steps give the exact mean, and the spectral gap is 1."""

    static: ClassVar[bool] = False

    def period(self, size: int) -> int | None:
        return max(1, _ceil_log2(size))

    def peers(self, rank: int, size: int, step: int) -> Sequence[int]:
        return _distinct_peers(rank, ((rank + (1 << step % max(1, _ceil_log2(size)))) % size,))


@dataclass(frozen=True)
class RandomMatching(Topology):
    """Pairs ranks at random in every step, based on seed and step. With an odd number, one rank is unpaired."""

    seed: int = 0
    static: ClassVar[bool] = False

    def check(self, size: int) -> None:
        check_whole("RandomMatching", "seed", self.seed, 0)

    def peers(self, rank: int, size: int, step: int) -> Sequence[int]:
        return _distinct_peers(rank, (_partners(self.seed, size, step)[rank],))

    def mean_square(self, size: int, steps: int = 1000) -> float:
        # This needs no samples: W is a projection, so W^T W = W, and all pairs of ranks are equally likely.
        return (size - 2) / (2 * size - 2) if size % 2 == 0 else 0.5


@dataclass(frozen=True)
class RandomPeer(Topology):
    """Every rank sends to one random peer per step, so some ranks get several messages, some none.

    Not balanced: only push-sum converges to the mean.
    """

    seed: int = 0
    balanced: ClassVar[bool] = False
    static: ClassVar[bool] = False

    def check(self, size: int) -> None:
        check_whole("RandomPeer", "seed", self.seed, 0)

    def peers(self, rank: int, size: int, step: int) -> Sequence[int]:
        return _distinct_peers(rank, ((rank + _random_offsets(self.seed, size, step)[rank]) % size,))


def checked_peers(topology: Topology, size: int, step: int) -> list[list[int]]:
    """Returns, for each rank, the ranks that it sends to at `step`.

    Raises InvalidArgument for invalid peers, or if the topology declares `balanced` but is not.
    """
    peers = []
    for rank in range(size):
        given = list(topology.peers(rank, size, step))
        if len(set(given)) < len(given) or not all(
            isinstance(p, Integral) and 0 <= p < size and p != rank for p in given
        ):
            raise InvalidArgument(
                f"{type(topology).__name__}: at step {step} peers of rank {rank} are {given}, wanted others of {size} "
                "ranks, each once"
            )
        peers.append([int(peer) for peer in given])
    incoming = [1 / (1 + len(targets)) for targets in peers]
    for targets in peers:
        for peer in targets:
            incoming[peer] += 1 / (1 + len(targets))
    for rank, weight in enumerate(incoming):
        if topology.balanced and abs(weight - 1) > 1e-9:
            raise InvalidArgument(
                f"{type(topology).__name__}: at step {step} the incoming weights of rank {rank} sum to {weight:.3g}, "
                "wanted 1 for a balanced topology; set balanced = False and pass push_sum=True"
            )
    return peers


def _distinct_peers(rank: int, ranks: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted(set(ranks) - {rank}))


def _ceil_log2(size: int) -> int:
    """Returns log2(size), rounded up."""
    return (size - 1).bit_length()


def _divisor_near_root(size: int) -> int:
    """Returns the largest divisor of `size` that is not above its square root."""
    return next(d for d in range(math.isqrt(size), 0, -1) if size % d == 0)


@functools.lru_cache(maxsize=8)
def _partners(seed: int, size: int, step: int) -> list[int]:
    """Returns each rank's partner in a random matching. With an odd size, one rank is its own partner."""
    order = np.random.default_rng((seed, step)).permutation(size)
    partners = np.arange(size)
    pairs = order[: size - size % 2].reshape(-1, 2)
    partners[pairs] = pairs[:, ::-1]
    return partners.tolist()


@functools.lru_cache(maxsize=8)
def _random_offsets(seed: int, size: int, step: int) -> list[int]:
    return np.random.default_rng((seed, step)).integers(1, max(2, size), size).tolist()


__all__ = ["Exponential", "OnePeerExponential", "RandomMatching", "RandomPeer", "Ring", "Topology", "Torus"]
