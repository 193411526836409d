"""Which links are slow beside the others, and whether it is the link or one of its ends."""

import math
from collections.abc import Callable, Collection, Hashable, Mapping
from heapq import nlargest
from itertools import chain
from typing import NamedTuple

from ...base.quantities import in_mbit
from .links import Link, Pair
from .outliers import usual_speed

SHORT = 100e-6  # seconds: no latency below it is worth a word
LATE = 3.0  # times the median


class OddLink(NamedTuple):
    """A sentence that names it with its evidence, and the pairs of ranks that it was seen on."""

    sentence: str
    pairs: frozenset[Pair]


def degraded_links(
    before: Collection[Link], now: Collection[Link], factor: float, name: Callable[[int], str]
) -> list[str]:
    """A sentence for each link that carries less than `factor` of what it carried before, or takes much longer.

    before, now: the same links. Where all links of a rank have become slow one way, that is one sentence.
    """
    old, new = rates_of(before), rates_of(now)
    slow = {way for way, rate in new.items() if rate < factor * old[way]}
    found = []
    for end, verb in ((0, "sends"), (1, "receives")):
        for rank in sorted({way[end] for way in slow}):
            own = {way for way in new if way[end] == rank}
            if len(own) > 1 and own <= slow:
                slow -= own
                most, was = max(new[way] for way in own), max(old[way] for way in own)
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
    """Bytes a second from a to b, by (a, b), both ways."""
    return {(link.a, link.b): link.there for link in links} | {(link.b, link.a): link.back for link in links}


def odd_links(links: Collection[Link], factor: float, name: Callable[[int], str]) -> list[OddLink]:
    """The slow_links(), and those of the others whose messages take much longer than the median."""
    found = slow_links(links, factor, name)
    known = frozenset(chain.from_iterable(each.pairs for each in found))
    quick = {(link.a, link.b): 1 / max(link.latency, SHORT) for link in links}
    nearest = _best_by_end(quick | {(b, a): speed for (a, b), speed in quick.items()}, 0)
    far = below(nearest, 1 / LATE)
    for rank, (speed, middle) in far.items():
        if not (pairs := _pairs_with(links, rank)) <= known:
            took = f"{_ms(1 / speed)} at least, where the median is {_ms(1 / middle)}"
            found.append(OddLink(f"messages of {name(rank)} take {took}", pairs))
    rest = {pair: speed for pair, speed in quick.items() if far.keys().isdisjoint(pair)}
    for (a, b), (speed, middle) in below(rest, 1 / LATE).items():
        if (a, b) not in known:
            took = f"{_ms(1 / speed)}, the median is {_ms(1 / middle)}"
            found.append(OddLink(f"messages between {name(a)} and {name(b)} take {took}", frozenset({(a, b)})))
    return found


def slow_links(links: Collection[Link], factor: float, name: Callable[[int], str]) -> list[OddLink]:
    """The ranks that send or receive less than `factor` of what the others could, and then single slow directions.

    name: of a rank, or of its host.
    """
    found, rates = [], rates_of(links)
    # An end is as fast as its best link: one bad link makes no bad end, and a bad end makes no bad links.
    sent, received = _best_by_end(rates, 0), _best_by_end(rates, 1)
    senders, receivers = _slow_ends(sent, received, factor), _slow_ends(received, sent, factor)
    for verb, ends, others in (("sends", senders, "receive"), ("receives", receivers, "send")):
        for rank, (rate, theirs) in sorted(ends.items()):
            part = f"{rate / theirs:.2g} of what others {others} ({_rate(theirs)})"
            found.append(OddLink(f"{name(rank)} {verb} {_rate(rate)} at most, {part}", _pairs_with(links, rank)))
    rest = {(a, b): rate for (a, b), rate in rates.items() if a not in senders and b not in receivers}
    usual = "the reverse direction" if len(links) == 1 else "the median"
    if senders or receivers:
        usual += " of the other links"
    for (a, b), (rate, middle) in below(rest, factor).items():
        carries = f"carries {_rate(rate)}, {rate / middle:.2g} of {usual} ({_rate(middle)})"
        found.append(OddLink(f"the link from {name(a)} to {name(b)} {carries}", frozenset({(min(a, b), max(a, b))})))
    return found


def _best_by_end(speeds: Mapping[Pair, float], end: int) -> dict[int, float]:
    """The best speed of each rank that sends (end 0) or receives (end 1)."""
    best: dict[int, float] = {}
    for way, speed in speeds.items():
        best[way[end]] = max(best.get(way[end], 0.0), speed)
    return best


def _slow_ends(
    ends: Mapping[int, float], opposite: Mapping[int, float], factor: float
) -> dict[int, tuple[float, float]]:
    """The slow ones among senders, given the receivers, or the reverse. Each has its rate, and what the others reach.

    A sender is slow only if others receive faster from somebody else, since a link is as slow as its slower end. A
    quarter of them must do so: then most hosts may be slow, but one fast pair in a cluster accuses nobody.
    """
    if len(ends) < 3:  # One link cannot be told from its ends.
        return {}
    quarter, slow = math.ceil((len(ends) - 1) / 4), {}
    for rank, rate in ends.items():
        theirs = nlargest(quarter, (speed for other, speed in opposite.items() if other != rank))[-1]
        if rate < factor * theirs:
            slow[rank] = rate, theirs
    return slow


def _pairs_with(links: Collection[Link], rank: int) -> frozenset[Pair]:
    return frozenset((link.a, link.b) for link in links if rank in (link.a, link.b))


def below[K: Hashable](speeds: Mapping[K, float], factor: float) -> dict[K, tuple[float, float]]:
    """Those that are odd, each with its speed and the median."""
    if not speeds:
        return {}
    usual = usual_speed(speeds.values())
    return {key: (speed, usual.middle) for key, speed in speeds.items() if usual.is_below(speed, factor)}


def _rate(speed: float) -> str:
    return f"{in_mbit(speed)} Mbit/s"


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.0f} ms" if seconds >= 0.01 else f"{seconds * 1e3:.2g} ms"


__all__ = ["OddLink", "below", "degraded_links", "odd_links", "rates_of", "slow_links"]
