"""Decides which pairs of hosts to time, and which sites their rates show. All ranks decide alike, from one table.

Noise only ever makes a pair look slow. So one fast transfer joins two hosts for good, while it takes several slow ones,
and a fast pair that is timed again in the same way, to keep them apart.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from .tournament import Pair, tournament

#: Times disjoint pairs of hosts at once, and returns their bytes a second. Collective.
Measure = Callable[[list[Pair]], list[float]]

_FAST = 1.5e9 / 8  # Above this rate a transfer depends more on the processors than on the link.
_CLEAR = 4  # A link is a bottleneck if it is so many times as slow as the fastest pair.
FAST_ENOUGH = _CLEAR * _FAST  # A higher rate would change no decision.
_SURVEY = 7  # So many rounds look for a faster pair among hosts that all seem alike. Of 8 hosts, they time all pairs.
_UNDISTURBED = 3  # So often the way out of each site is timed at the end.
_REACH = 32  # Sites are compared with so many of their successors in a round.


def find_sites(hosts: int, measure: Measure, is_late: Callable[[], bool] = bool) -> list[int]:
    """The site of each host, from 0 in the order of their first hosts. All are 0 unless a bottleneck is clear.

    is_late: the same on all ranks. Once it is true, no more pairs are timed just to look for a faster one.
    """
    rates: dict[Pair, float] = {}
    tries, undisturbed = Counter[Pair](), Counter[Pair]()
    flat, surveys = [0] * hosts, itertools.takewhile(lambda _: not is_late(), _surveys(hosts))
    for _ in range(24 + 4 * hosts.bit_length()):  # A host connects to at most one more peer in each round.
        limit = min(max(rates.values(), default=0) / _CLEAR, _FAST)
        site_of = _components(hosts, (pair for pair, rate in rates.items() if rate >= limit))
        if rates and site_of == flat:
            pairs = [] if limit == _FAST else next(surveys, [])
        else:
            has_seen_little = max(site_of) > hosts // 2 and limit < _FAST
            pairs = (next(surveys, []) if has_seen_little else []) or _unsettled(site_of, tries)
        if not pairs and site_of != flat:
            pairs = _crossings(site_of, rates, undisturbed)
            undisturbed.update(pairs)
        if not pairs:
            return site_of if site_of != flat and _is_confirmed(site_of, rates, measure) else flat
        for pair, rate in zip(pairs, measure(pairs), strict=True):
            rates[pair] = max(rates.get(pair, 0), rate)
            tries[pair] += 1
    return flat


def _surveys(hosts: int) -> Iterator[list[Pair]]:
    """Rounds of a tournament between the hosts, which are shuffled so that no usual order hides the fast pairs."""
    return itertools.islice(tournament(random.Random(hosts).sample(range(hosts), hosts)), _SURVEY)


def _components(hosts: int, edges: Iterable[Pair]) -> list[int]:
    parent = list(range(hosts))

    def root(host: int) -> int:
        while parent[host] != host:
            parent[host] = host = parent[parent[host]]
        return host

    for pair in edges:
        low, high = sorted(map(root, pair))
        parent[high] = low
    numbers: dict[int, int] = {}
    return [numbers.setdefault(root(host), len(numbers)) for host in range(hosts)]


def _unsettled(site_of: list[int], tries: Counter[Pair]) -> list[Pair]:
    """One pair of hosts for each pair of sites that may still be one. The hosts take turns."""
    count = max(site_of) + 1
    between, load = Counter[frozenset[int]](), Counter[int]()
    for pair, times in tries.items():
        between[frozenset(site_of[host] for host in pair)] += times
        load.update(dict.fromkeys(pair, times))
    free: list[list[int]] = [[] for _ in range(count)]
    for host in sorted(range(len(site_of)), key=lambda host: -load[host]):
        free[site_of[host]].append(host)
    pairs = []
    for done, distance in itertools.product(range(7 if count <= 4 else 2), range(1, min(count, _REACH + 1))):
        for a, b in enumerate(range(distance, count)):
            if between[frozenset((a, b))] == done and free[a] and free[b]:
                first, second = free[a].pop(), free[b].pop()
                pairs.append((min(first, second), max(first, second)))
    return pairs


def _crossings(site_of: list[int], rates: dict[Pair, float], undisturbed: Counter[Pair]) -> list[Pair]:
    """Each site's fastest way out is timed again while the other hosts rest, since they may share its processors."""
    count, done = max(site_of) + 1, Counter[int]()
    fastest: dict[int, Pair] = {}
    for pair in sorted(rates, key=rates.__getitem__):
        if site_of[pair[0]] != site_of[pair[1]]:
            for host in pair:
                fastest[site_of[host]] = pair
                done[site_of[host]] += undisturbed[pair]
    pairs: list[Pair] = []
    for site, pair in fastest.items():
        if done[site] < _UNDISTURBED and len(pairs) <= count // 8 and set(pair).isdisjoint(itertools.chain(*pairs)):
            pairs.append(pair)
    return pairs


def _is_confirmed(site_of: list[int], rates: dict[Pair, float], measure: Measure) -> bool:
    """The fastest pair may only have spent a rate limiter's burst, which is gone in the later of two measurements."""
    slow = max(rate for (a, b), rate in rates.items() if site_of[a] != site_of[b])
    fastest = [max(rates, key=rates.__getitem__)]
    measure(fastest)
    return any(measure(fastest)[0] >= (_CLEAR - 1) * slow for _ in range(3))
