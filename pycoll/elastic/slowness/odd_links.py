"""Finds links that are slow compared with the others, and tells whether the link or one of its ends is the cause."""

import math
from collections.abc import Callable, Collection, Hashable, Mapping
from heapq import nlargest
from itertools import chain
from typing import NamedTuple

from ...base.quantities import in_mbit
from .links import Link, Pair
from .outliers import usual_speed

SHORT = 100e-6  # seconds: lower latencies are never reported
LATE = 3.0  # A latency is reported if it exceeds this many times the median.


class OddLink(NamedTuple):
    """A link or a rank whose measurements are outliers.

    sentence: the message that names the link or rank, with the measured figures.
    pairs: the pairs of ranks whose links gave those figures.
    """

    sentence: str
    pairs: frozenset[Pair]


def degraded_links(
    before: Collection[Link], now: Collection[Link], factor: float, name: Callable[[int], str]
) -> list[str]:
    """Returns a message for each link that has less than `factor` of its earlier bandwidth.

    A rank whose links are all slow in one direction gets a single message. If no link has lost bandwidth, the first
    link with a much higher latency is reported.

    before, now: measurements of the same links.
    name: returns the name of a rank, or of its host.
    """
    old, new = rates_of(before), rates_of(now)
    slow = {direction for direction, rate in new.items() if rate < factor * old[direction]}
    found = []
    for end, verb in ((0, "sends"), (1, "receives")):
        for rank in sorted({direction[end] for direction in slow}):
            own = {direction for direction in new if direction[end] == rank}
            if len(own) > 1 and own <= slow:
                slow -= own
                most, was = max(new[direction] for direction in own), max(old[direction] for direction in own)
                found.append(f"{name(rank)} {verb} {_rate(most)} at most, down from {_rate(was)} at the beginning")
    for a, b in sorted(slow):
        carried = f"{_rate(new[a, b])}, down from {_rate(old[a, b])} at the beginning"
        found.append(f"the link from {name(a)} to {name(b)} carries {carried}")
    for first, link in zip(sorted(before), sorted(now), strict=True):
        if not found and link.latency > LATE * max(first.latency, SHORT):
            took = f"{_ms(link.latency)}, up from {_ms(first.latency)} at the beginning"
            found.append(f"messages between {name(link.a)} and {name(link.b)} take {took}")
    return found


def rates_of(links: Collection[Link]) -> dict[Pair, float]:
    """Returns {(sender, receiver): bytes per second}, for both directions of each link."""
    return {(link.a, link.b): link.there for link in links} | {(link.b, link.a): link.back for link in links}


def odd_links(links: Collection[Link], factor: float, name: Callable[[int], str]) -> list[OddLink]:
    """Returns the result of slow_links(), plus any other ranks and links whose latency is far above the median."""
    found = slow_links(links, factor, name)
    known = frozenset(chain.from_iterable(each.pairs for each in found))
    inverse_latencies = {(link.a, link.b): 1 / max(link.latency, SHORT) for link in links}
    nearest = _best_by_end(inverse_latencies | {(b, a): speed for (a, b), speed in inverse_latencies.items()}, 0)
    far = below(nearest, 1 / LATE)
    for rank, (speed, median) in far.items():
        if not (pairs := _pairs_with(links, rank)) <= known:
            took = f"{_ms(1 / speed)} at least, where the median is {_ms(1 / median)}"
            found.append(OddLink(f"messages of {name(rank)} take {took}", pairs))
    rest = {pair: speed for pair, speed in inverse_latencies.items() if far.keys().isdisjoint(pair)}
    for (a, b), (speed, median) in below(rest, 1 / LATE).items():
        if (a, b) not in known:
            took = f"{_ms(1 / speed)}, the median is {_ms(1 / median)}"
            found.append(OddLink(f"messages between {name(a)} and {name(b)} take {took}", frozenset({(a, b)})))
    return found


def slow_links(links: Collection[Link], factor: float, name: Callable[[int], str]) -> list[OddLink]:
    """Returns the ranks that send or receive slowly, followed by the slow directions of the remaining links.

    factor: a bandwidth is slow if it is below this fraction of that of the other ranks or links.
    name: returns the name of a rank, or of its host.
    """
    found, rates = [], rates_of(links)
    # A rank is rated by its best link, so one slow link does not blame a rank, and a slow rank does not blame its
    # links.
    sent, received = _best_by_end(rates, 0), _best_by_end(rates, 1)
    senders, receivers = _slow_ends(sent, received, factor), _slow_ends(received, sent, factor)
    for verb, ends, others in (("sends", senders, "receive"), ("receives", receivers, "send")):
        for rank, (rate, reference) in sorted(ends.items()):
            part = f"{rate / reference:.2g} of what others {others} ({_rate(reference)})"
            found.append(OddLink(f"{name(rank)} {verb} {_rate(rate)} at most, {part}", _pairs_with(links, rank)))
    rest = {(a, b): rate for (a, b), rate in rates.items() if a not in senders and b not in receivers}
    usual = "the reverse direction" if len(links) == 1 else "the median"
    if senders or receivers:
        usual += " of the other links"
    for (a, b), (rate, median) in below(rest, factor).items():
        carries = f"carries {_rate(rate)}, {rate / median:.2g} of {usual} ({_rate(median)})"
        found.append(OddLink(f"the link from {name(a)} to {name(b)} {carries}", frozenset({(min(a, b), max(a, b))})))
    return found


def _best_by_end(speeds: Mapping[Pair, float], end: int) -> dict[int, float]:
    """Returns the best speed of each rank as a sender (end 0) or as a receiver (end 1)."""
    best: dict[int, float] = {}
    for direction, speed in speeds.items():
        best[direction[end]] = max(best.get(direction[end], 0.0), speed)
    return best


def _slow_ends(
    ends: Mapping[int, float], opposite: Mapping[int, float], factor: float
) -> dict[int, tuple[float, float]]:
    """Returns {rank: (its rate, the other ranks' reference rate)} for the slow senders, or for the slow receivers.

    To find senders, `ends` has each rank's best sending rate and `opposite` its best receiving rate; to find receivers,
    swap them. A link is as slow as its slower end, so a sender is slow only if at least a quarter of the other ranks
    receive faster from another sender. This finds slow hosts even if they are the majority, yet one fast pair does not
    make all other ranks count as slow.
    """
    if len(ends) < 3:  # One link cannot be told from its ends.
        return {}
    quarter, slow = math.ceil((len(ends) - 1) / 4), {}
    for rank, rate in ends.items():
        reference = nlargest(quarter, (speed for other, speed in opposite.items() if other != rank))[-1]
        if rate < factor * reference:
            slow[rank] = rate, reference
    return slow


def _pairs_with(links: Collection[Link], rank: int) -> frozenset[Pair]:
    return frozenset((link.a, link.b) for link in links if rank in (link.a, link.b))


def below[K: Hashable](speeds: Mapping[K, float], factor: float) -> dict[K, tuple[float, float]]:
    """Returns the outliers among `speeds` that are below `factor` of the median, each with its speed and the median."""
    if not speeds:
        return {}
    usual = usual_speed(speeds.values())
    return {key: (speed, usual.middle) for key, speed in speeds.items() if usual.is_below(speed, factor)}


def _rate(speed: float) -> str:
    return f"{in_mbit(speed)} Mbit/s"


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.0f} ms" if seconds >= 0.01 else f"{seconds * 1e3:.2g} ms"


__all__ = ["OddLink", "below", "degraded_links", "odd_links", "rates_of", "slow_links"]
