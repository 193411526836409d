"""Sites are named by variables and host lists, or found from simulated rates."""

import random
from collections import Counter

import numpy as np
import pytest
from support.launch import run_forked

from pycoll import InvalidArgument, TransportError
from pycoll.bootstrap.group import _sites_of
from pycoll.cli.run.hosts import commands
from pycoll.cli.run.variables import sites_of
from pycoll.comm import site_probe
from pycoll.comm.site_search import find_sites
from pycoll.environment.hostlist import parse_hosts, place
from pycoll.environment.sites import listed_sites, own_site, setting_for

MBIT = 1e6 / 8


def search(sites, inside, between, seed=0, stalls=0.0):
    """Pairs that cross at the same time share the link. stalls: the share of measurements that noise spoils."""
    noise, peers = random.Random(seed), set()

    def measure(pairs):
        assert len({host for pair in pairs for host in pair}) == 2 * len(pairs)
        peers.update(pairs)
        crossing = sum(sites[a] != sites[b] for a, b in pairs)
        rates = [inside if sites[a] == sites[b] else between / crossing for a, b in pairs]
        return [MBIT * rate * noise.uniform(0.6, 1) * (0.02 if noise.random() < stalls else 1) for rate in rates]

    found = find_sites(len(sites), measure)
    assert max(Counter(host for pair in peers for host in pair).values()) <= 4 * len(sites).bit_length()
    return found


@pytest.mark.parametrize("inside", [1000, 20_000])
def test_drawn_layouts_are_found(inside):
    for seed in range(150):
        draw = random.Random(seed)
        count = draw.choice([2, 2, 3, 4])
        sites = draw.choices(range(count), k=draw.choice([count + 1, 8, 13, 32, 100]))
        numbers = {}
        assert search(sites, inside, 100, seed) == [numbers.setdefault(site, len(numbers)) for site in sites], seed


@pytest.mark.parametrize("inside", [100, 1000, 20_000])
def test_a_flat_network_is_not_split_by_noise(inside):
    for seed in range(150):
        hosts = 3 + seed % 30
        assert search([0] * hosts, inside, 0, seed, stalls=0.1) == [0] * hosts, seed


def test_hosts_that_slow_each_other_down_are_not_split():
    """They share processors, so some never seem fast unless they are timed alone."""

    def measure(pairs):
        return [MBIT * (9000 if len(pairs) == 1 or a % 3 == b % 3 else 500) for a, b in pairs]

    assert find_sites(32, measure) == [0] * 32


def test_a_burst_at_the_start_splits_nothing():
    rounds = iter([10_000 * MBIT])
    assert find_sites(8, lambda pairs: [next(rounds, 100 * MBIT)] * len(pairs)) == [0] * 8


def test_a_failed_search_finds_no_sites(monkeypatch):
    def body(comm):
        def refuse(*_):
            raise TransportError("no route")

        if comm.rank == 1:
            monkeypatch.setattr(site_probe, "_rates", refuse)
        assert site_probe._search(comm, [0, 1, 2], np.ones(1 << 20, np.uint8)) == [0, 0, 0]
        assert comm.allreduce(np.ones(1)) == 3

    ranks = run_forked(3, body, transport="tcp")
    assert [rank.code for rank in ranks] == [0] * 3, [rank.output for rank in ranks]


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
    assert search([0, 0, 1], 1000, 600) == [0] * 3


@pytest.mark.parametrize("hosts", ["abab", "aaaa"])
def test_the_logged_setting_repeats_the_sites(hosts, monkeypatch):
    listed = listed_sites(setting_for([0, 1, 0, 1], hosts, range(4)).removeprefix("PYCOLL_SITES="))
    named = []
    for rank, host in enumerate(hosts):
        monkeypatch.setattr("socket.gethostname", lambda host=host: f"{host}.example")
        named.append(own_site("", listed, rank))
    assert named[0] == named[2] != named[1] == named[3]
    assert own_site("paris", listed, 0) == "paris"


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
