"""Differential privacy of clients: clipped updates, Gaussian noise, and what they are worth.

Central: the server adds the noise once, to the sum; it must be trusted, or see sums only (secure aggregation). Local:
each client adds noise of its own before anything leaves it, and trusts nobody. The account is kept by the package
dp-accounting (Renyi differential privacy, Mironov 2017; Mironov et al. 2019).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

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
        return clipped(update, self.clip)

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
        return epsilon_of({Mechanism.of(self, self, rate): rounds}, delta)


class Local(Privacy):
    """Local differential privacy: adds noise to each clipped update.

    Adjacent data sets differ by replacing a client's data, so the sensitivity is 2 * clip. `rounds` counts the rounds
    in which the client answered. An observer of the messages knows these rounds, so sampling adds no privacy.
    """

    def epsilon(self, delta: float, rate: float, rounds: int) -> float:
        return epsilon_of({Mechanism.of(self, self, rate): rounds}, delta)


class Mechanism(NamedTuple):
    """What decides a round's cost. kind: "none", "central" or "local". rate: of Poisson sampling."""

    kind: str
    noise: float = 0.0
    rate: float = 1.0

    @staticmethod
    def of(at_clients: Privacy | None, at_server: Privacy | None, rate: float) -> Mechanism:
        """The two differ if a program replaces the server's method: clients go on clipping as they did."""
        if isinstance(at_clients, Local):
            return Mechanism("local", float(at_clients.noise))
        if at_clients and isinstance(at_server, Central):
            scale = 1 if at_server.clip == at_clients.clip else at_server.clip / at_clients.clip
            return Mechanism("central", float(at_server.noise * scale), float(rate))
        return NO_PRIVACY

    def __str__(self) -> str:
        sampling = f" at sampling rate {self.rate:g}" * (self.rate < 1)
        return "no privacy" if self == NO_PRIVACY else f"{self.kind} noise {self.noise:g}{sampling}"


NO_PRIVACY = Mechanism("none")


def clipped(update: np.ndarray, most: float) -> np.ndarray:
    """The finite update, scaled down if its L2 norm exceeds `most`."""
    with np.errstate(over="ignore"):
        norm = float(np.linalg.norm(update.astype(np.float64, copy=False)))
    if norm <= most:
        return update
    if most / norm < np.finfo(update.dtype).tiny:  # The norm has overflowed, or the factor would underflow.
        update = update / np.abs(update).max()
        norm = float(np.linalg.norm(update.astype(np.float64, copy=False)))
    return update * update.dtype.type(most / norm)


def epsilon_of(rounds: Mapping[Mechanism, int], delta: float) -> float:
    """Composes so many rounds of each mechanism."""
    if any(count and not mechanism.noise for mechanism, count in rounds.items()):
        return math.inf
    accounting = _accounting()
    accountant = accounting.rdp.RdpAccountant()
    log = logging.getLogger("absl")
    level = log.level
    log.setLevel(logging.ERROR)  # it warns of orders that it leaves out, which costs a little tightness and no truth
    try:
        for (kind, noise, rate), count in sorted(rounds.items()):  # A fixed order rounds alike after a restart.
            event = accounting.GaussianDpEvent(noise / 2 if kind == "local" else noise)
            if count:
                accountant.compose(accounting.PoissonSampledDpEvent(rate, event) if rate < 1 else event, count)
        return float(accountant.get_epsilon(delta))
    finally:
        log.setLevel(level)


def _accounting() -> Any:
    try:
        import dp_accounting
    except ImportError as error:
        raise ImportError("privacy accounting needs dp-accounting: pip install 'dp-accounting!=0.7.0'") from error
    return dp_accounting
