"""The bandwidth and round-trip time of a job's slowest link, from which pycoll chooses collective algorithms."""

import math
from contextlib import suppress
from typing import NamedTuple

from ...base.quantities import parse_rate, parse_seconds
from ...errors import InvalidArgument

_MBIT = 1e6 / 8
FASTEST = 4096 * _MBIT  # Faster links get the same algorithms, and a short probe would only time the processors.
# Over a long round trip TCP needs seconds to show a rate. Too low a guess costs a call one latency, whereas too high a
# one can multiply its bytes.
_ASSUMED_RATE = 16 * _MBIT
# A probe reads less than the nominal rate. This keeps 10, 20, 50, 100, 200 and 1000 Mbit/s away from a boundary.
_RATE_ROUNDING_FACTOR = 2.4
_LONGEST_TRIP = 60.0  # seconds


class LinkSpeed(NamedTuple):
    """The bandwidth and latency of a link.

    rate: bytes per second.
    round_trip: seconds, without queueing delay.
    is_lower_bound: the true rate may be many times higher.
    """

    rate: float
    round_trip: float
    is_lower_bound: bool = False

    @staticmethod
    def rounded(rate: float, round_trip: float, window: float = math.inf) -> LinkSpeed:
        """Returns a speed that is rounded so coarsely that repeated measurements of one network give the same result.

        The rate becomes a power of four Mbit/s, and the round trip is rounded down to a power of two ms.

        rate: bytes per second, or 0 if it could not be measured.
        window: the bytes that the measurement is sure to have had in flight. If rate * round_trip exceeds it, the rate
            may have been limited by TCP's window, and counts as a lower bound.
        """
        trip = rounded_trip(round_trip)
        if not rate:
            return LinkSpeed(_ASSUMED_RATE, trip, True)
        power = math.floor(math.log(min(rate, FASTEST) / _MBIT * _RATE_ROUNDING_FACTOR, 4))
        rounded = 4.0 ** max(power, -1) * _MBIT
        return LinkSpeed(rounded, trip, rounded == FASTEST or (rate * round_trip > window and trip > 0))

    def in_words(self) -> str:
        mbit = f"{self.rate / _MBIT:g} Mbit/s"
        rate = f"taken for {mbit} or more" if self.is_lower_bound else f"about {mbit}"
        trip = f"about {self.round_trip * 1e3:g} ms" if self.round_trip else "under 1 ms"
        return f"{rate}, with a round trip of {trip}"

    def as_setting(self) -> str:
        return f"{self.rate / _MBIT:g}Mbit/s{'+' * self.is_lower_bound},{self.round_trip * 1e3:g}ms"

    def __str__(self) -> str:
        return f"the link between hosts is {self.in_words()}; PYCOLL_LINK={self.as_setting()} pins this"


class PinnedSpeed(LinkSpeed):
    """A link speed that the user has set in PYCOLL_LINK, instead of a measured one.

    inside: the speed inside this host's site, which may differ from site to site.
    """

    inside = LinkSpeed(FASTEST, 0.0, True)


def rounded_trip(seconds: float) -> float:
    """Rounds a round trip down to a power of two milliseconds, or to 0 below 1 ms."""
    return 2.0 ** math.floor(math.log2(seconds * 1e3)) / 1e3 if seconds >= 1e-3 else 0.0


def pinned_speed(given: str) -> PinnedSpeed | None:
    """Parses the value of PYCOLL_LINK, and returns None if it is empty. Raises InvalidArgument."""
    if not given:
        return None
    with suppress(ValueError):
        between, has_inside, inside = given.partition(":")
        speed = PinnedSpeed(*_parse_speed(between))
        if has_inside:
            speed.inside = _parse_speed(inside)
        return speed
    raise InvalidArgument(
        f"init: PYCOLL_LINK is {given!r}, wanted a rate from 8kbit/s on and a round trip of up to 60s, with their "
        "units, such as 20Mbit/s,40ms"
    )


def _parse_speed(text: str) -> LinkSpeed:
    rate, trip = map(str.strip, text.split(","))
    speed = LinkSpeed(parse_rate(rate.removesuffix("+")), parse_seconds(trip), rate.endswith("+"))
    # Without its unit, a round trip that was meant in milliseconds would count as seconds.
    has_unit = trip[-1].isalpha() or not speed.round_trip
    if not (1e3 <= speed.rate <= 1e15 and speed.round_trip <= _LONGEST_TRIP and has_unit):
        raise ValueError(text)
    return speed
