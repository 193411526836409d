"""Differential privacy of clients: clipped updates, Gaussian noise, and what they are worth.

Central: the server adds the noise once, to the sum; it must be trusted, or see sums only (secure aggregation). Local:
each client adds noise of its own before anything leaves it, and trusts nobody. The account is kept by the package
dp-accounting (Renyi differential privacy, Mironov 2017; Mironov et al. 2019).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..arguments import check_number


@dataclass(frozen=True)
class Privacy:
    """Use one of the subclasses. clip: largest L2 norm of a client's update. noise: standard deviation / clip.

    seed: only for tests: anyone who knows it can remove the noise. None draws it from the system's entropy.
    """

    clip: float
    noise: float
    seed: int | None = None

    def __post_init__(self) -> None:
        check_number(type(self).__name__, "clip", self.clip, above=0)
        check_number(type(self).__name__, "noise", self.noise, least=0)

    def clipped(self, update: np.ndarray) -> np.ndarray:
        """Returns the update, scaled down if its norm exceeds `clip`."""
        norm = float(np.linalg.norm(update.astype(np.float64)))
        return update if norm <= self.clip else update * update.dtype.type(self.clip / norm)

    def noisy(self, update: np.ndarray, *numbers: int) -> np.ndarray:
        """Returns the update plus noise. numbers: further inputs to the random generator if a seed is given."""
        random = np.random.default_rng(None if self.seed is None else [self.seed, *numbers])
        return update + random.normal(0.0, self.noise * self.clip, update.shape).astype(update.dtype)

    def epsilon(self, delta: float, rate: float, rounds: int) -> float:
        """Returns the client-level epsilon after `rounds` rounds that sampled each client with probability `rate`."""
        raise NotImplementedError


class Central(Privacy):
    """Central differential privacy: adds noise to the sum of the clipped updates.

    Adjacent data sets differ by adding or removing a client. Rounds use Poisson sampling.
    """

    def epsilon(self, delta: float, rate: float, rounds: int) -> float:
        accounting = _accounting()
        event = accounting.GaussianDpEvent(self.noise)
        if rate < 1:
            event = accounting.PoissonSampledDpEvent(rate, event)
        return _spent(accounting, event, rounds, delta)


class Local(Privacy):
    """Local differential privacy: adds noise to each clipped update.

    Adjacent data sets differ by replacing a client's data, so the sensitivity is 2 * clip. `rounds` counts the rounds
    in which the client answered. An observer of the messages knows these rounds, so sampling adds no privacy.
    """

    def epsilon(self, delta: float, rate: float, rounds: int) -> float:
        accounting = _accounting()
        return _spent(accounting, accounting.GaussianDpEvent(self.noise / 2), rounds, delta)


def _spent(accounting: Any, event: Any, rounds: int, delta: float) -> float:
    from dp_accounting import rdp

    accountant = rdp.RdpAccountant()
    log = logging.getLogger("absl")
    level = log.level
    log.setLevel(logging.ERROR)  # it warns of orders that it leaves out, which costs a little tightness and no truth
    try:
        if rounds:
            accountant.compose(accounting.SelfComposedDpEvent(event, rounds))
        return float(accountant.get_epsilon(delta))
    finally:
        log.setLevel(level)


def _accounting() -> Any:
    try:
        import dp_accounting
    except ImportError as error:
        raise ImportError("privacy accounting needs dp-accounting: pip install 'dp-accounting!=0.7.0'") from error
    return dp_accounting
