"""Which links are slow beside the others, and whether it is the link or one of its ends."""

from collections.abc import Callable, Collection, Hashable, Mapping
from itertools import chain
from typing import NamedTuple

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
            took = f"{link.latency * 1000.0:.2g} ms, up from {first.latency * 1000.0:.2g} ms at the beginning"
            found.append(f"messages between {name(link.a)} and {name(link.b)} take {took}")
    return found


def rates_of(links: Collection[Link]) -> dict[Pair, float]:
    """Bytes a second from a to b, by (a, b), both ways."""
    return {(link.a, link.b): link.there for link in links} | {(link.b, link.a): link.back for link in links}


class Slow(NamedTuple):
    """What is slow, with its speed and the median: those that send, those that receive, and single ways from a to b."""

    senders: Mapping[int, tuple[float, float]]
    receivers: Mapping[int, tuple[float, float]]
    ways: Mapping[Pair, tuple[float, float]]


def odd_links(links: Collection[Link], factor: float, name: Callable[[int], str]) -> list[OddLink]:
    """Those that carry less than `factor` of the median, or whose messages take much longer, and are far out.

    name: of a rank, or of its host. Where a rank is slow with all others, that is one sentence, not one for each; and
    latency is not spoken of where bandwidth has said it.
    """
    found: list[OddLink] = []

    def seen_on(*ranks: int) -> frozenset[Pair]:
        return frozenset((link.a, link.b) for link in links if {link.a, link.b}.issuperset(ranks))

    def add(sentence: str, *ranks: int) -> None:
        found.append(OddLink(sentence, seen_on(*ranks)))

    rates = rates_of(links)
    slow = slow_ways(rates, factor)
    for verb, ends in (("sends", slow.senders), ("receives", slow.receivers)):
        for rank, (rate, middle) in ends.items():
            add(f"{name(rank)} {verb} {_rate(rate)} at most, {_part(rate, middle)} ({_rate(middle)})", rank)
    for (a, b), (rate, middle) in slow.ways.items():
        carries = f"the link from {name(a)} to {name(b)} carries {_rate(rate)}"
        add(f"{carries}, {_part(rate, middle, len(rates))} ({_rate(middle)})", a, b)

    known = frozenset(chain.from_iterable(each.pairs for each in found))
    quick = {way: 1 / max(link.latency, SHORT) for link in links for way in ((link.a, link.b), (link.b, link.a))}
    slow = slow_ways(quick, 1 / LATE)
    for rank, (speed, middle) in slow.senders.items():
        if not seen_on(rank) <= known:
            add(f"messages of {name(rank)} take {_long(speed)} at least, where the median is {_long(middle)}", rank)
    for (a, b), (speed, middle) in slow.ways.items():
        if a < b and (a, b) not in known:  # it was measured there and back
            add(f"messages between {name(a)} and {name(b)} take {_long(speed)}, the median is {_long(middle)}", a, b)
    return found


def slow_ways(speeds: Mapping[Pair, float], factor: float) -> Slow:
    """speeds: from a to b, by (a, b)."""
    senders: dict[int, float] = {}
    receivers: dict[int, float] = {}
    for (a, b), speed in speeds.items():
        senders[a] = max(senders.get(a, 0.0), speed)
        receivers[b] = max(receivers.get(b, 0.0), speed)
    if len(senders) < 3:  # one link: it can be compared with its way back, and not be told from its ends
        return Slow({}, {}, below(speeds, factor))
    # An end is as fast as its best link: one bad link makes no bad end, and a bad end makes no bad links.
    slow_senders, slow_receivers = below(senders, factor), below(receivers, factor)
    rest = {way: s for way, s in speeds.items() if way[0] not in slow_senders and way[1] not in slow_receivers}
    return Slow(slow_senders, slow_receivers, below(rest, factor))


def below[K: Hashable](speeds: Mapping[K, float], factor: float) -> dict[K, tuple[float, float]]:
    """Those that are odd, each with its speed and the median."""
    if not speeds:
        return {}
    usual = usual_speed(speeds.values())
    return {key: (speed, usual.middle) for key, speed in speeds.items() if usual.is_below(speed, factor)}


def _part(speed: float, middle: float, among: int = 3) -> str:
    return f"{speed / middle:.2g} of " + ("the reverse direction" if among == 2 else "the median")


def _rate(speed: float) -> str:
    return f"{speed / 1e9:.3g} GB/s" if speed >= 0.9995e9 else f"{speed / 1e6:.3g} MB/s"


def _long(speed: float) -> str:
    """Of messages that come at so many a second, one after the other."""
    return f"{1e3 / speed:.2g} ms"


__all__ = ["OddLink", "below", "degraded_links", "odd_links"]
