"""Which of several measurements of the same thing is odd: by median and MAD, and by a factor that matters."""

import statistics
from collections.abc import Collection
from dataclasses import dataclass

MADS = 3.0  # median absolute deviations from the median, beyond which a measurement is odd
NOISE = 0.05  # of the median: what repeated measurements differ by where all else is equal


@dataclass(frozen=True)
class Usual:
    """What most have. Without a unit, or rather with that of what was measured.

    middle: the median. spread: the median absolute deviation from it (MAD), or the noise of measuring if that is more.
    """

    middle: float
    spread: float

    def is_below(self, speed: float, factor: float) -> bool:
        """True if a speed is far out, and also below `factor` of the median, so that somebody would notice."""
        return speed < factor * self.middle and self.middle - speed > MADS * self.spread

    def is_above(self, seconds: float, factor: float) -> bool:
        """The same of durations, of which the longer one is the worse."""
        return seconds > factor * self.middle and seconds - self.middle > MADS * self.spread


def usual_speed(speeds: Collection[float]) -> Usual:
    """Of two middle ones the better is the median: of two ranks the slow one is odd, and so is a slow half."""
    return _usual(statistics.median_high(speeds), speeds)


def usual_seconds(seconds: Collection[float]) -> Usual:
    return _usual(statistics.median_low(seconds), seconds)


def _usual(middle: float, values: Collection[float]) -> Usual:
    return Usual(middle, max(statistics.median_low(abs(value - middle) for value in values), NOISE * middle))


__all__ = ["Usual", "usual_seconds", "usual_speed"]
