"""Groups hosts into sites by timing a sample of host pairs. All ranks compute the same result from shared data.

A site is a set of hosts with fast links to each other. Round-trip times first divide the hosts into regions, and
bandwidths then divide each region into sites, so the repeated bandwidth tests avoid long-distance links. Noise can only
make a pair look farther or slower. One good measurement therefore groups two hosts together, while several bad ones are
needed to separate them.
"""

import itertools
import math
import random
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from .pair_probe import Link
from .tournament import Pair, tournament

FAR = 0.016  # A shorter round trip, in seconds, divides no regions.
_LONGEST_TIMED_TRIP = 0.05  # Beyond this round trip, TCP needs seconds to reach a link's rate.
_ASSUMED_RATE = 100e6 / 8  # Such a link is assumed to carry so many bytes a second.
_FAST_RATE = 1.5e9 / 8  # Above this rate a transfer depends more on the processors than on the link.
_GAP_FACTOR = 3  # A link stands out if it is so many times as slow, or as long, as the best one.
FAST_ENOUGH = _GAP_FACTOR * _FAST_RATE  # A higher rate would change no site.
_SURVEY_ROUNDS = 8  # The survey for fast pairs takes this many rounds.
_REPEATS = 3  # This many bad measurements are needed to separate hosts.
_COMPARED_GROUPS = 32  # Groups of hosts are compared with so many of their successors.


class Network(Protocol):
    """The measurements that the search needs. Its methods are collective, and give all ranks the same result."""

    def round_trips(self, pairs: list[Pair]) -> list[float]:
        """Measures all pairs at once, and returns their round-trip times in seconds."""

    def links(self, pairs: list[Pair]) -> list[Link]:
        """Measures the latency and bandwidth of each pair. Each host measures its own pairs in the given order."""

    def is_late(self) -> bool: ...

    def busy_hosts(self) -> set[int]:
        """Returns the hosts that waited for a processor so often that all their links may have seemed slow."""


class Found(NamedTuple):
    """The result of a search for sites.

    site_of: each host's site index. Sites are numbered in the order of their first hosts.
    speedup: the ratio of the bandwidth inside sites to that between sites, rounded down to a power of two.
    failure_reason: why the search gave up, if it did.
    """

    site_of: list[int]
    speedup: float = math.inf
    failure_reason: str = ""


def find_sites(hosts: int, network: Network) -> Found:
    """Groups hosts into sites.

    It needs O(log hosts) rounds of measurements, and only two for a few hosts whose sites differ in latency alone.
    """
    return _Search(hosts, network).run()


class _Search:
    def __init__(self, hosts: int, network: Network) -> None:
        self._host_count, self._network = hosts, network
        self._round_trips: dict[Pair, float] = {}
        self._links: dict[Pair, Link] = {}
        self._measured_pairs: list[Pair] = []
        self._idle_measurement_counts = Counter[Pair]()

    def run(self) -> Found:
        self._ping()
        regions, nearest = self._regions(), min(self._round_trips.values())
        if nearest > _LONGEST_TIMED_TRIP and not any(regions):
            return Found(regions)
        self._survey_bandwidths(regions, _SURVEY_ROUNDS if nearest < FAR else 2)
        for _ in range(12 + 2 * self._host_count.bit_length()):
            regions = self._regions()
            sites = self._sites(regions)
            if sites == regions or nearest > _LONGEST_TIMED_TRIP:
                return self._result(regions)
            if self._network.is_late():
                break
            if pairs := _schedule_in_rounds(_undersampled_pairs(sites, regions, self._measured_pairs, 2), 2):
                self._measure(pairs)
            elif pairs := self._outgoing_pairs(sites, regions):
                self._idle_measurement_counts.update(pairs)
                self._measure(pairs)
            elif self._is_confirmed(sites, regions):
                return self._result(sites)
            else:
                break
        return self._result(self._regions(), "the rates of the links did not settle in time")

    def _ping(self) -> None:
        """Measures the round-trip times of a sample of host pairs.

        The sample has all pairs that are adjacent in rank order, since those often share a site. It also has random
        pairs, so that the result does not depend on the rank order.
        """
        hosts, rounds = self._host_count, 2 * self._host_count.bit_length()
        drawn = list(itertools.islice(tournament(random.Random(hosts).sample(range(hosts), hosts)), rounds))
        pairs = list(dict.fromkeys(itertools.chain(*drawn[:4], itertools.pairwise(range(hosts)), *drawn[4:])))
        for _ in range(_REPEATS):
            self._round_trips.update(zip(pairs, self._network.round_trips(pairs), strict=True))
            if not (
                pairs := _schedule_in_rounds(
                    _undersampled_pairs(self._regions(), [0] * hosts, self._round_trips, 1), rounds
                )
            ):
                return

    def _survey_bandwidths(self, regions: list[int], rounds: int) -> None:
        near = [pair for pair in self._round_trips if not _crosses_groups(pair, regions)]
        if any(regions):  # Each further step would cost the long round trips.
            self._measure(_schedule_in_rounds(near, rounds) + self._pairs_between_regions(regions))
            return
        for _ in range(rounds // 2):
            self._measure(_schedule_in_rounds(near, 2))
            joined = _connected_components(
                self._host_count, (pair for pair in self._links if self._rate(pair) >= _FAST_RATE)
            )
            near = [pair for pair in near if pair not in self._links and _crosses_groups(pair, joined)]
            has_seen_enough = (
                max(joined) < self._host_count - 1 and 0 < max(self._sites(regions)) < self._host_count // 2
            )
            if not near or has_seen_enough or self._network.is_late():
                return

    def _measure(self, pairs: list[Pair]) -> None:
        self._measured_pairs += pairs
        for pair, link in zip(pairs, self._network.links(pairs), strict=True):
            self._links[pair] = link.best(self._links.get(pair, link))
            self._round_trips[pair] = min(self._round_trips.get(pair, math.inf), 2 * link.latency)

    def _rate(self, pair: Pair) -> float:
        return _slower_rate(self._links[pair])

    def _regions(self) -> list[int]:
        limit = max(FAR, _GAP_FACTOR * min(self._round_trips.values()))
        return _connected_components(
            self._host_count, (pair for pair, trip in self._round_trips.items() if trip < limit)
        )

    def _pairs_inside(self, groups: list[int]) -> list[Pair]:
        """Returns the measured pairs whose two hosts are in the same group, sorted from slowest to fastest."""
        return sorted((pair for pair in self._links if not _crosses_groups(pair, groups)), key=self._rate)

    def _fastest_pair_by_group(self, groups: list[int]) -> dict[int, Pair]:
        return {groups[pair[0]]: pair for pair in self._pairs_inside(groups)}

    def _sites(self, regions: list[int]) -> list[int]:
        limits = {
            region: min(self._rate(pair) / _GAP_FACTOR, _FAST_RATE)
            for region, pair in self._fastest_pair_by_group(regions).items()
        }
        fast = (pair for pair in self._pairs_inside(regions) if self._rate(pair) >= limits[regions[pair[0]]])
        return _connected_components(self._host_count, fast)

    def _pairs_between_regions(self, regions: list[int]) -> list[Pair]:
        """Returns disjoint pairs of hosts from different regions, to be measured in one round.

        That gives the bandwidth between regions, and corrects the region of a host whose ping was only delayed.
        """
        pairs: list[Pair] = []
        busy, seen, sizes = set[int](), set[int](), Counter(regions)
        for pair in sorted(self._round_trips, key=lambda pair: sum(sizes[regions[host]] for host in pair)):
            ends = {regions[host] for host in pair}
            if (
                len(ends) == 2
                and ends - seen
                and busy.isdisjoint(pair)
                and self._round_trips[pair] <= _LONGEST_TIMED_TRIP
            ):
                pairs.append(pair)
                busy.update(pair)
                seen.update(ends)
        return pairs

    def _outgoing_pairs(self, sites: list[int], regions: list[int]) -> list[Pair]:
        """Returns the fastest cross-site pair of each of a few sites, to be measured again.

        Only a few are chosen so that most hosts are idle meanwhile, since hosts may share processors.
        """
        fastest, done = dict[int, Pair](), Counter[int]()
        for pair in self._pairs_inside(regions):
            for host in pair if _crosses_groups(pair, sites) else ():
                fastest[sites[host]] = pair
                done[sites[host]] += self._idle_measurement_counts[pair]
        pairs = (fastest[site] for site in sorted(fastest, key=done.__getitem__) if done[site] < _REPEATS)
        # Between regions, to agree on the next step takes longer than to repeat this one.
        return _schedule_in_rounds(pairs, 1)[: 1 + max(sites) // 4] * (_REPEATS if any(regions) else 1)

    def _is_confirmed(self, sites: list[int], regions: list[int]) -> bool:
        """Returns whether the split of regions into sites holds up when measured again.

        In each region with several sites, the fastest pair must still be far faster than the pairs between sites. The
        first measurement may have profited from a rate limiter's burst, or predate a rise in the hosts' load.
        """
        slow = {
            regions[pair[0]]: self._rate(pair) for pair in self._pairs_inside(regions) if _crosses_groups(pair, sites)
        }
        pairs = [pair for region, pair in self._fastest_pair_by_group(regions).items() if region in slow]
        for _ in range(_REPEATS):
            again = zip(pairs, self._network.links(pairs), strict=True)
            if not (pairs := [pair for pair, link in again if _slower_rate(link) < 2.5 * slow[regions[pair[0]]]]):
                return True
        return False

    def _result(self, sites: list[int], failure_reason: str = "") -> Found:
        if not any(sites):
            return Found(sites, failure_reason=failure_reason)
        busy = self._network.busy_hosts()
        if set(sites) != {site for host, site in enumerate(sites) if host not in busy}:
            return Found(
                [0] * self._host_count, failure_reason="a host seemed slow while other programs kept its processor busy"
            )
        inside = min(map(self._rate, self._fastest_pair_by_group(sites).values()))
        between = max((self._rate(pair) for pair in self._links if _crosses_groups(pair, sites)), default=_ASSUMED_RATE)
        return Found(sites, 2.0 ** max(0, math.floor(math.log2(inside / between))), failure_reason)


def _slower_rate(link: Link) -> float:
    """Returns the rate of a link's slower direction.

    Collectives need both directions, so a slow uplink makes all of a host's pairs slow.
    """
    return min(link.there, link.back)


def _crosses_groups(pair: Pair, groups: list[int]) -> bool:
    return groups[pair[0]] != groups[pair[1]]


def _schedule_in_rounds(pairs: Iterable[Pair], most: int) -> list[Pair]:
    """Returns the pairs that fit into `most` rounds of disjoint pairs, in round order."""
    rounds: list[dict[int, Pair]] = [{} for _ in range(most)]
    for a, b in pairs:
        if (free := next((each for each in rounds if a not in each and b not in each), None)) is not None:
            free[a] = free[b] = a, b
    return [pair for each in rounds for pair in dict.fromkeys(each.values())]


def _undersampled_pairs(groups: list[int], regions: list[int], tries: Iterable[Pair], wanted: int) -> list[Pair]:
    """Returns host pairs to measure, to compare groups of hosts that have too few measurements between them.

    Two groups of the same region get one pair if they have fewer than `wanted` measurements between them. The pairs are
    spread over each group's hosts, starting with the least measured ones.

    groups, regions: each host's group index and region index.
    tries: the pairs measured so far.
    """
    between, load = Counter[frozenset[int]](), Counter[int]()
    for pair in tries:
        between[frozenset(groups[host] for host in pair)] += 1
        load.update(pair)
    members: dict[int, list[int]] = {}
    for host in sorted(range(len(groups)), key=load.__getitem__):
        members.setdefault(groups[host], []).append(host)
    turns = {group: itertools.cycle(hosts) for group, hosts in members.items()}
    # A stray host most likely belongs to a large group.
    order = sorted(members, key=lambda group: (regions[members[group][0]], -len(members[group]), group))
    pairs = []
    for i, a in enumerate(order):
        for b in order[i + 1 : i + 1 + _COMPARED_GROUPS]:
            if regions[members[a][0]] == regions[members[b][0]] and between[frozenset((a, b))] < wanted:
                first, second = sorted((next(turns[a]), next(turns[b])))
                pairs.append((first, second))
    return pairs


def _connected_components(hosts: int, edges: Iterable[Pair]) -> list[int]:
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
