"""Sites are named by variables and host lists, or found from simulated measurements."""

import math
import random
from collections import Counter

import numpy as np
import pytest
from support.launch import run_group

from pycoll import InvalidArgument, TransportError
from pycoll.cli.run.hosts import commands
from pycoll.cli.run.variables import sites_of
from pycoll.comm import site_probe
from pycoll.runtime.bootstrap.group import _sites_of, _speedup_of
from pycoll.runtime.bootstrap.roster import Peer, Roster
from pycoll.runtime.environment.hostlist import parse_hosts, place
from pycoll.runtime.environment.sites import (
    listed_sites,
    listed_speedup,
    own_entries,
    own_site,
    setting_for,
    warn_of_case,
    warn_of_unmatched,
)
from pycoll.runtime.probes import pair_probe
from pycoll.runtime.probes.pair_probe import Effort, Link
from pycoll.runtime.probes.site_search import find_sites

MBIT = 1e6 / 8


class Simulated:
    """Rates are in Mbit/s. delay: seconds one way between sites. stalls: the share of spoilt measurements."""

    def __init__(self, sites, inside, between=0, delay=0.0, stalls=0.0):
        self.sites, self.inside, self.between, self.delay, self.stalls = sites, inside, between, delay, stalls
        self.noise, self.calls, self.uplinks, self.is_late = random.Random(str(sites)), [], {}, bool
        self.busy_hosts = set

    def trip(self, a, b):
        return 1e-4 + 2 * self.delay * (self.sites[a] != self.sites[b]) + 0.03 * (self.noise.random() < self.stalls)

    def rate(self, a, b):
        rate = self.uplinks.get(a, self.inside if self.sites[a] == self.sites[b] else self.between)
        return MBIT * rate * self.noise.uniform(0.7, 1) * (0.02 if self.noise.random() < self.stalls else 1)

    def round_trips(self, pairs):
        self.calls.append(pairs)
        return [self.trip(*pair) for pair in pairs]

    def links(self, pairs):
        self.calls.append(pairs)
        return [Link(a, b, self.trip(a, b) / 2, self.rate(a, b), self.rate(b, a)) for a, b in pairs]

    def search(self):
        found = find_sites(len(self.sites), self)
        peers = Counter(host for pair in set().union(*self.calls) for host in pair)
        assert max(peers.values()) <= 4 * len(self.sites).bit_length()
        return found


def numbered(sites):
    numbers = {}
    return [numbers.setdefault(site, len(numbers)) for site in sites]


@pytest.mark.parametrize("delay", [0, 0.005, 0.02, 0.08])
def test_drawn_layouts_are_found(delay):
    for seed in range(60):
        draw = random.Random(seed)
        count = draw.choice([2, 2, 3, 4])
        hosts = draw.choice([count + 1, 8, 13, 32]) if seed > 1 else 400
        sites = numbered(draw.choices(range(count), draw.choices([1, 4], k=count), k=hosts))
        found = Simulated(sites, draw.choice([1000, 20_000]), draw.choice([5, 200]), delay).search()
        assert (found.site_of, found.failure_reason) == (sites, ""), seed


@pytest.mark.parametrize("sites", ["001", "0011", "0101", "001122", "01201201"])
def test_distant_sites_take_two_steps_and_no_transfer_between_them(sites):
    network = Simulated(sites, 1000, 10, 0.08)
    assert network.search().site_of == numbered(sites)
    _, transfers = network.calls
    assert all(sites[a] == sites[b] for a, b in transfers)


@pytest.mark.parametrize("sites", ["000", "0000", "0" * 20, "010101"])
def test_a_slow_uplink_is_a_site_on_any_rank(sites):
    for slow in range(len(sites)):
        network = Simulated(sites, 50, 50, 0.04)
        network.uplinks[slow] = 10
        assert network.search().site_of == numbered([*sites[:slow], "slow", *sites[slow + 1 :]])


@pytest.mark.parametrize("inside", [100, 20_000])
def test_a_flat_network_is_not_split_by_noise(inside):
    for seed in range(150):
        hosts = 3 + seed % 30
        assert Simulated([seed] * hosts, inside, stalls=0.1).search()[:2] == ([0] * hosts, math.inf), seed


def test_hosts_that_slow_each_other_down_are_not_split():
    """They share processors, so some never seem fast unless they are timed alone."""
    network = Simulated([0] * 32, 0)
    network.rate = lambda a, b: MBIT * (9000 if len(network.calls[-1]) == 1 or a % 3 == b % 3 else 500)
    assert network.search().site_of == [0] * 32


def test_a_burst_at_the_start_splits_nothing():
    network, burst = Simulated([0] * 8, 0), iter([10_000] * 8)
    network.rate = lambda *_: MBIT * next(burst, 100)
    assert network.search().site_of == [0] * 8


def test_a_busy_host_is_no_site_of_its_own():
    """Its round trips look like those of a distant host."""
    flat, split = Simulated("0111", 1000, 1000, 0.025), Simulated("0011", 1000, 100, 0.025)
    flat.busy_hosts = split.busy_hosts = lambda: {0}
    found = flat.search()
    assert found.site_of == [0] * 4 and "processor busy" in found.failure_reason
    assert split.search()[::2] == ([0, 0, 1, 1], "")


def test_a_search_that_gives_up_says_why():
    late = Simulated("000111", 1000, 100, 0.08)
    late.uplinks[0], late.is_late = 10, lambda: True
    found = late.search()
    assert found.site_of == numbered("000111") and "did not settle" in found.failure_reason


def test_hosts_that_are_all_distant_need_no_names():
    assert Simulated("012", 1000, 100, 0.08).search()[::2] == ([0, 0, 0], "")


@pytest.mark.parametrize(("between", "delay", "wanted"), [(88, 0, 8), (11, 0.02, 64), (1000, 0.02, 1)])
def test_the_speedup_follows_the_rates_and_not_the_delay(between, delay, wanted):
    assert Simulated("0011", 1000, between, delay).search() == ([0, 0, 1, 1], wanted, "")


def test_later_groups_keep_the_speedup():
    member = {"site": "", "site_speedup": 0, "found_site": {"speedup": 8.0}}
    newcomer = {"site": "rome", "site_speedup": 0, "found_site": {"speedup": 0}}
    sites = ["found 0", "found 0", "found 1", "rome"]
    peers = [Peer(None, "", "", None, False, site=site) for site in sites]
    roster = Roster(peers, "", None, found_speedup=_speedup_of([member] * 3 + [newcomer], sites))
    assert [roster.only(ranks).site_speedup() for ranks in ([0, 2], [0, 1])] == [8, math.inf]
    assert _speedup_of([member | {"site": "paris"}, newcomer], ["paris", "rome"]) == math.inf


@pytest.mark.parametrize("trip", [1e-4, 0.04])
@pytest.mark.parametrize("mbit", [5, 200])
def test_the_probe_tells_the_rate_from_delay_a_burst_and_a_stall(trip, mbit):
    stalls, burst = iter([0.05]), 64 << 10

    def transfer(count):
        nonlocal burst
        free, burst = min(burst, count), max(0, burst - count)
        return trip + (count - free) / (mbit * MBIT) + next(stalls, 0)

    assert pair_probe._measure_rate(transfer, trip, Effort(0.06)) == pytest.approx(mbit * MBIT)


def test_the_probe_sends_random_bytes_both_ways():
    def body(comm):
        sent, send = [], comm.send
        comm.send = lambda x, peer: (sent.append(x[:16384].copy()), send(x, peer))
        assert len(pair_probe.probe(comm, [(0, 1)], Effort(0.01))) == 1 - comm.rank
        assert {len(np.unique(x)) for x in sent if x.size > 2} == {256}

    run_group(2, body, transport="tcp")


@pytest.mark.parametrize("step", ["_round_trips", "probe"])
def test_a_failed_search_finds_no_sites(step, monkeypatch, warnings):
    def body(comm):
        def refuse(*_):
            raise TransportError("no route")

        monkeypatch.setattr(site_probe, "FAR", 0)  # Near hosts would not ping.
        monkeypatch.setattr(site_probe, "_PING_SECONDS", 0)
        monkeypatch.setattr("pycoll._core.TcpLink.round_trip_to", lambda *_: 0.0)
        if comm.rank == 1:
            monkeypatch.setattr(site_probe, step, refuse)
        peers = [peer._replace(node=node) for peer, node in zip(comm._roster.peers, "abca", strict=True)]
        assert site_probe.with_found_sites(comm, Roster(peers, "", None), "first").site_of() == [0] * 4
        assert comm.allreduce(np.ones(1)) == 4
        assert sum("the search for sites gave up" in warning for warning in warnings) == (comm.rank == 0)

    run_group(4, body, transport="tcp")


@pytest.mark.parametrize(
    ("found", "is_admission", "wanted"),
    [
        ("...", False, (["", "", ""], True)),
        ("aba", False, (["a", "b", "a"], False)),
        ("ab.", True, (["", "", ""], True)),
        ("aa.", True, (["", "", ""], False)),
    ],
)
def test_a_later_group_searches_only_if_it_must(found, is_admission, wanted):
    """found: each process's site in the first search, or a dot if it was not there."""
    known = {"search": "first", "is_split": "b" in found}
    new = {"search": "", "site": "", "is_split": False}
    facts = [
        {"site": "", "network": f"host {rank}", "found_site": new if site == "." else known | {"site": site}}
        for rank, site in enumerate(found)
    ]
    assert _sites_of(facts, is_admission=is_admission) == wanted


def test_a_link_that_is_only_somewhat_slower_splits_nothing():
    assert Simulated("001", 1000, 600).search().site_of == [0] * 3


@pytest.mark.parametrize("hosts", ["abab", "aaaa"])
def test_the_logged_setting_repeats_the_sites(hosts, monkeypatch):
    listed = listed_sites(setting_for([0, 1, 0, 1], hosts, range(4)).removeprefix("PYCOLL_SITES="))
    named = []
    for rank, host in enumerate(hosts):
        monkeypatch.setattr("socket.gethostname", lambda host=host: f"{host}.example")
        named.append(own_site("", listed, rank))
    assert named[0] == named[2] != named[1] == named[3]
    assert own_site("paris", listed, 0) == "paris"


@pytest.mark.parametrize(
    ("site_of", "wanted"),
    [([0, 0, 1, 1], "a,b/c,d/speedup=4"), ([0, 0, 0, 1], "a,b,c/d"), ([0, 1, 0, 2], "a,c/b/d")],
)
def test_the_logged_setting_has_the_speedup_where_codecs_depend_on_it(site_of, wanted):
    assert setting_for(site_of, "abcd", range(4), 4.0) == f"PYCOLL_SITES={wanted}"


@pytest.mark.parametrize("factor", ["", "0", "fast", "4/e", "1e999"])
def test_a_wrong_speedup_is_refused(factor):
    with pytest.raises(InvalidArgument, match="wanted a whole factor"):
        listed_speedup(f"a,b/c,d/speedup={factor}")


@pytest.fixture
def warnings(monkeypatch):
    said = []
    monkeypatch.setattr(
        "pycoll.runtime.environment.sites.log.warning", lambda text, *args, **_: said.append(text % args)
    )
    return said


@pytest.mark.parametrize(
    ("text", "sites", "quoted"),
    [
        ("HOST[0-1]/host[2,3]", "0011", ""),
        ("me@host0:4, host1 slots=2/2,3", "0011", ""),
        ("host[0-1].lab.test/host[2-3].lab.test", "0011", ""),
        ("host0.a.test/host0.b.test", "0000", '"host0.a.test", "host0.b.test"'),
        ("host[0-2]/host[2-3]", "0001", '"host2" in several'),
        ("host0,hots1/host2,host3", "0122", '"hots1"'),
        ("host0 host1/2 3", "0000", '"host0 host1", "2 3"'),
        ("host[0-9]", "0000", '"host7" and 2 more'),
    ],
)
def test_an_entry_matches_or_is_quoted(text, sites, quoted, monkeypatch, warnings):
    listed, named, matched = listed_sites(text), [], set()
    for rank in range(4):
        monkeypatch.setattr("socket.gethostname", lambda rank=rank: f"host{rank}")
        named.append(own_site("", listed, rank))
        matched.update(own_entries(listed, rank))
    warn_of_unmatched(listed, matched)
    assert numbered(named) == numbered(sites)
    assert [quoted in warning for warning in warnings] == [True] * bool(quoted)


def test_names_that_differ_only_in_case_get_one_warning(warnings):
    warn_of_case.cache_clear()
    for _ in range(2):
        warn_of_case(frozenset(["Paris", "paris", "rome", ""]))
    assert len(warnings) == 1 and 'names "Paris", "paris" differ' in warnings[0]


@pytest.mark.parametrize("text", ["a,b/a", "a//b", "a,"])
def test_a_wrong_list_is_refused(text):
    with pytest.raises(InvalidArgument, match="wanted each host or rank once"):
        listed_sites(text)


def test_a_host_list_names_sites(monkeypatch):
    monkeypatch.setattr("pycoll.cli.run.hosts.first_address", lambda *_: "a1")
    hosts = place(parse_hosts("--hosts", "a[1-2]:2 site=paris,b site=rome,c"))
    assert sites_of(hosts) == "a1,a2/b"
    lines = [line[-1] for line in commands(hosts, ["ssh"], [], ["train.py"], None)]
    assert ["PYCOLL_SITE=paris" in line for line in lines] == [True, True, False, False]
