"""Differential privacy of clients: clipped updates, Gaussian noise, and the accounting of epsilon.

Central: the server adds the noise once, to the sum; it must be trusted, or see sums only (secure aggregation). Local:
each client adds noise of its own before anything leaves it, and trusts nobody. The account is kept by the package
dp-accounting (Renyi differential privacy, Mironov 2017; Mironov et al. 2019).
"""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from ..errors import InvalidArgument
from .ranges import check_delta, check_finite, check_fraction

_LEAST_NOISE, _MOST_NOISE = 1e-150, 1e150  # The accountant squares the noise.


@dataclass(frozen=True)
class Privacy:
    """Base class of Central and Local differential privacy.

    clip: the largest L2 norm of a client's update.

    noise: the noise multiplier, which is the standard deviation divided by `clip`.

    seed: seeds the noise, for simulations only, since anyone who knows it can remove the noise. None draws the noise
    from the system's entropy.
    """

    clip: float
    noise: float
    seed: int | None = None

    def __post_init__(self) -> None:
        _checked_clip_and_noise(self)
        try:
            np.random.SeedSequence(None if self.seed is None else [self.seed])
        except TypeError, ValueError:
            raise InvalidArgument(
                f"{type(self).__name__}: seed is {self.seed!r}, wanted a whole number of at least 0, or None"
            ) from None

    def clipped(self, update: np.ndarray) -> np.ndarray:
        """Returns the update, scaled down if its norm exceeds `clip`."""
        return clipped(update, _checked_clip_and_noise(self)[0])

    def noisy(self, update: np.ndarray, *numbers: int) -> np.ndarray:
        """Returns the update plus noise. numbers: further inputs to the random generator if a seed is given."""
        random = np.random.default_rng(None if self.seed is None else [self.seed, *numbers])
        clip, noise = _checked_clip_and_noise(self)
        return update + random.normal(0.0, noise * clip, update.shape).astype(update.dtype)

    def epsilon(self, delta: float, rate: float, rounds: int) -> float:
        """Returns the client-level epsilon after `rounds` rounds that sampled each client with probability `rate`.

        Raises InvalidArgument unless 0 <= delta < 1, 0 <= rate <= 1 and 0 <= rounds < inf.
        """
        raise NotImplementedError


class Central(Privacy):
    """Central differential privacy: adds noise to the sum of the clipped updates.

    Adjacent data sets differ by adding or removing a client. Rounds use Poisson sampling.
    """

    def epsilon(self, delta: float, rate: float, rounds: int) -> float:
        return _epsilon_after(
            Mechanism("central", _checked_clip_and_noise(self)[1], _checked_rate(rate)), rounds, delta
        )


class Local(Privacy):
    """Local differential privacy: adds noise to each clipped update.

    Adjacent data sets differ by replacing a client's data, so the sensitivity is 2 * clip. `rounds` counts the rounds
    in which the client answered. An observer of the messages knows these rounds, so sampling adds no privacy.
    """

    def epsilon(self, delta: float, rate: float, rounds: int) -> float:
        if rate is not None:
            _checked_rate(rate)
        return _epsilon_after(Mechanism("local", _checked_clip_and_noise(self)[1]), rounds, delta)


class Mechanism(NamedTuple):
    """The parameters that decide a round's privacy cost.

    kind: "none", "central" or "local".
    noise: the standard deviation of the noise divided by the clipping norm.
    rate: the probability with which Poisson sampling selects a client.
    """

    kind: str
    noise: float = 0.0
    rate: float = 1.0

    @staticmethod
    def of(at_clients: Privacy | None, at_server: Privacy | None, rate: float) -> Mechanism:
        """Returns the mechanism that results from the clients' privacy settings and the server's.

        The two differ if a program replaces the server's method: clients keep clipping with their original settings.
        Raises InvalidArgument for a number that is out of range.
        """
        if isinstance(at_clients, Local):
            return Mechanism("local", _checked_clip_and_noise(at_clients)[1])
        if at_clients and isinstance(at_server, Central):
            clip, noise = _checked_clip_and_noise(at_server)
            noise *= clip / _checked_clip_and_noise(at_clients)[0]
            noise = check_finite("Federation", "the server's noise over its clients' clip", noise, least=0)
            return Mechanism("central", noise, check_fraction("Federation", "the sampling rate", rate))
        return NO_PRIVACY

    def __str__(self) -> str:
        sampling = f" at sampling rate {self.rate:g}" * (self.rate < 1)
        return "no privacy" if self == NO_PRIVACY else f"{self.kind} noise {self.noise:g}{sampling}"


NO_PRIVACY = Mechanism("none")


def clipped(update: np.ndarray, most: float) -> np.ndarray:
    """Returns the finite update, scaled down if its L2 norm exceeds `most`."""
    with np.errstate(over="ignore"):
        norm = float(np.linalg.norm(update.astype(np.float64, copy=False)))
    if norm <= most:
        return update
    if most / norm < np.finfo(update.dtype).tiny:  # The norm has overflowed, or the factor would underflow.
        update = update / np.abs(update).max()
        norm = float(np.linalg.norm(update.astype(np.float64, copy=False)))
    return update * update.dtype.type(most / norm)


class Accountant:
    """Computes epsilon. It caches each mechanism's Renyi divergences, which Poisson sampling makes slow to compute."""

    def __init__(self) -> None:
        self._divergences: dict[Mechanism, np.ndarray] = {}  # at each of the accountant's orders

    def epsilon(self, rounds: Mapping[Mechanism, float], delta: float) -> float:
        """Returns the total epsilon of `rounds`, a count per mechanism. Raises InvalidArgument for an invalid delta."""
        delta = check_delta(delta)
        ran = sorted(each for each in rounds.items() if each[1])  # Sorting keeps rounding reproducible.
        if any(mechanism.noise < _LEAST_NOISE for mechanism, _ in ran):
            return math.inf
        rdp = _import_dp_accounting().rdp
        orders, log = rdp.RdpAccountant().orders, logging.getLogger("absl")
        level, total = log.level, np.zeros(len(orders))
        log.setLevel(logging.ERROR)  # It warns of orders that it leaves out, which costs only a little tightness.
        try:
            with np.errstate(over="ignore", invalid="ignore"):
                for mechanism, count in ran:
                    total += float(count) * self._divergence(mechanism)
            total[np.isnan(total)] = math.inf  # A single NaN would make epsilon 0.
            return float(rdp.compute_epsilon(orders, total, delta)[0])
        finally:
            log.setLevel(level)

    def _divergence(self, mechanism: Mechanism) -> np.ndarray:
        if mechanism not in self._divergences:
            accounting, (kind, noise, rate) = _import_dp_accounting(), mechanism
            event = accounting.GaussianDpEvent(min(noise / 2 if kind == "local" else noise, _MOST_NOISE))
            accountant = accounting.rdp.RdpAccountant()
            accountant.compose(accounting.PoissonSampledDpEvent(rate, event) if rate < 1 else event)
            self._divergences[mechanism] = accountant.rdp
        return self._divergences[mechanism]


def _checked_clip_and_noise(privacy: Privacy) -> tuple[float, float]:
    """Returns the clip and noise, validated on each use, since a pickle or a subclass may skip the constructor."""
    name = type(privacy).__name__
    clip, noise = check_finite(name, "clip", privacy.clip, above=0), check_finite(name, "noise", privacy.noise, least=0)
    if noise:
        check_finite(name, "noise * clip", noise * clip, above=0)
    return clip, noise


def _checked_rate(rate: float) -> float:
    return check_finite("epsilon", "rate", rate, least=0, most=1)


def _epsilon_after(mechanism: Mechanism, rounds: float, delta: float) -> float:
    return Accountant().epsilon({mechanism: check_finite("epsilon", "rounds", rounds, least=0)}, delta)


def _import_dp_accounting() -> Any:
    try:
        import dp_accounting
    except ImportError as error:
        raise ImportError("privacy accounting needs dp-accounting: pip install 'dp-accounting!=0.7.0'") from error
    return dp_accounting
