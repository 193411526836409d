"""The rate and the round trip of a job's slowest link, by which it chooses algorithms (docs/algorithms.md)."""

import math
from contextlib import suppress
from typing import NamedTuple

from ...base.quantities import parse_rate, parse_seconds
from ...errors import InvalidArgument

_MBIT = 1e6 / 8
FASTEST = 4096 * _MBIT  # Faster links choose alike, and a short probe would only time the processors.
# Over a long round trip TCP needs seconds to show a rate. Too low a guess costs a call one latency, whereas too high a
# one can multiply its bytes.
_ASSUMED = 16 * _MBIT
# A probe reads less than the nominal rate. This keeps 10, 20, 50, 100, 200 and 1000 Mbit/s away from a boundary.
_ROUNDING = 2.4
_LONGEST_TRIP = 60.0  # seconds


class LinkSpeed(NamedTuple):
    """rate: bytes a second. round_trip: seconds, without queues. is_lower_bound: the link may be many times as fast."""

    rate: float
    round_trip: float
    is_lower_bound: bool = False

    @staticmethod
    def rounded(rate: float, round_trip: float, window: float = math.inf) -> LinkSpeed:
        """Rounds so coarsely that runs on one network agree: to a power of four Mbit/s, and down to one of two ms.

        rate: 0 if it could not be measured. window: the bytes that the probe is sure to have had in flight.
        """
        trip = 2.0 ** math.floor(math.log2(round_trip * 1e3)) / 1e3 if round_trip >= 1e-3 else 0.0
        if not rate:
            return LinkSpeed(_ASSUMED, trip, True)
        power = math.floor(math.log(min(rate, FASTEST) / _MBIT * _ROUNDING, 4))
        rounded = 4.0 ** max(power, -1) * _MBIT
        return LinkSpeed(rounded, trip, rounded == FASTEST or (rate * round_trip > window and trip > 0))

    def __str__(self) -> str:
        mbit, ms = f"{self.rate / _MBIT:g}", f"{self.round_trip * 1e3:g}"
        rate = f"taken for {mbit} Mbit/s or more" if self.is_lower_bound else f"about {mbit} Mbit/s"
        trip = f"about {ms} ms" if self.round_trip else "under 1 ms"
        setting = f"PYCOLL_LINK={mbit}Mbit/s{'+' * self.is_lower_bound},{ms}ms"
        return f"the link between hosts is {rate}, with a round trip of {trip}; {setting} pins this"


def pinned_speed(given: str) -> LinkSpeed | None:
    """What PYCOLL_LINK says. Raises InvalidArgument."""
    if not given:
        return None
    with suppress(ValueError):
        rate, trip = map(str.strip, given.split(","))
        speed = LinkSpeed(parse_rate(rate.removesuffix("+")), parse_seconds(trip), rate.endswith("+"))
        # Without its unit, a round trip that was meant in milliseconds would count as seconds.
        has_unit = trip[-1].isalpha() or not speed.round_trip
        if 1e3 <= speed.rate <= 1e15 and speed.round_trip <= _LONGEST_TRIP and has_unit:
            return speed
    raise InvalidArgument(
        f"init: PYCOLL_LINK is {given!r}, wanted a rate from 8kbit/s on and a round trip of up to 60s, with their "
        "units, such as 20Mbit/s,40ms"
    )
