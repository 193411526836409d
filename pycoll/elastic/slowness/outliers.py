"""Detects outliers: measurements far from the median, both in median absolute deviations and by a given factor."""

import statistics
from collections.abc import Collection
from dataclasses import dataclass

MADS = 3.0  # median absolute deviations from the median, beyond which a measurement is an outlier
NOISE = 0.05  # fraction of the median by which repeated measurements differ under equal conditions


@dataclass(frozen=True)
class Usual:
    """The typical value and spread of some measurements, in their unit.

    middle: the median. spread: the median absolute deviation from it (MAD), or the noise of measuring if that is more.
    """

    middle: float
    spread: float

    def is_below(self, speed: float, factor: float) -> bool:
        """Whether a speed is an outlier, and also below `factor` of the median, so that it matters in practice."""
        return speed < factor * self.middle and self.middle - speed > MADS * self.spread

    def is_above(self, seconds: float, factor: float) -> bool:
        """Whether a duration is an outlier, and also above `factor` times the median."""
        return seconds > factor * self.middle and seconds - self.middle > MADS * self.spread


def usual_speed(speeds: Collection[float]) -> Usual:
    """Returns the median and spread of speeds.

    For an even count it takes the higher middle value, so that the slower of two ranks, or a slow half of all ranks,
    can count as outliers.
    """
    return _with_spread(statistics.median_high(speeds), speeds)


def usual_seconds(seconds: Collection[float]) -> Usual:
    return _with_spread(statistics.median_low(seconds), seconds)


def _with_spread(middle: float, values: Collection[float]) -> Usual:
    return Usual(middle, max(statistics.median_low(abs(value - middle) for value in values), NOISE * middle))


__all__ = ["Usual", "usual_seconds", "usual_speed"]
