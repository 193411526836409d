"""A job has one description of its link, which all its ranks share, and so do its groups unless they stay in a site."""

import logging
import os
import re
import socket

import numpy as np
import pytest
from support.launch import run_group
from support.namespaces import Forks, Hosts, missing, run_on_hosts
from support.waiting import DEADLINE

import pycoll
from pycoll.comm import site_probe
from pycoll.comm.internal import link_speed
from pycoll.runtime.bootstrap.group import _known_speed, make_group
from pycoll.runtime.bootstrap.rendezvous import GroupRendezvous
from pycoll.runtime.bootstrap.roster import found_speed
from pycoll.runtime.environment.link_speed import FASTEST, LinkSpeed, pinned_speed
from pycoll.runtime.probes import speed_probe
from pycoll.runtime.probes.pair_probe import Link

MBIT = 1e6 / 8
on_hosts = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")


@pytest.mark.parametrize(("nominal", "wanted"), [(5, 4), (10, 16), (20, 16), (50, 64), (100, 64), (1000, 1024)])
def test_the_readings_of_a_common_link_round_alike(nominal, wanted):
    readings = {LinkSpeed.rounded(share * nominal * MBIT, trip) for share in (0.7, 1) for trip in (0.04, 0.06)}
    assert readings == {(wanted * MBIT, 0.032, False)}


def test_a_rate_that_the_probe_could_not_reach_is_a_lower_bound():
    assert LinkSpeed.rounded(0, 0.16) == (16 * MBIT, 0.128, True)
    assert LinkSpeed.rounded(60 * MBIT, 0.04, 200e3).is_lower_bound
    assert not LinkSpeed.rounded(19 * MBIT, 0.04, 200e3).is_lower_bound
    assert LinkSpeed.rounded(1e12, 5e-4) == (FASTEST, 0, True)


@pytest.mark.parametrize("speed", [LinkSpeed.rounded(*each) for each in [(1, 0), (2e6, 0.04), (0, 0.2), (1e12, 0.001)]])
def test_the_setting_that_is_shown_pins_the_same(speed):
    assert pinned_speed(str(speed).split()[-3].removeprefix("PYCOLL_LINK=")) == speed


@pytest.mark.parametrize(
    "text", ["20Mbit/s", "20Mbit/s,40", "20,40ms", "fast,far", "20Mbit/s,", "1G,inf", "1G,1ms,2", "1G,1ms:", "1G,0:1G"]
)
def test_a_wrong_setting_is_refused(text):
    with pytest.raises(pycoll.InvalidArgument, match=r"PYCOLL_LINK is .*wanted a rate .* such as 20Mbit/s,40ms"):
        pinned_speed(text)


def test_the_slowest_way_out_counts_but_one_disturbed_pair_does_not():
    def rate(site_of, **mbit):
        links = [Link(int(pair[1]), int(pair[2]), 0, each * MBIT, 1e9) for pair, each in mbit.items()]
        return speed_probe.speed_of(links, site_of, 0).rate / MBIT

    assert rate([0] * 3, _01=90, _12=3, _02=90) == 64
    assert rate([0] * 3, _01=90, _12=3, _02=3) == 4
    assert rate([0, 0, 1, 1], _01=900, _23=900, _12=18) == 16


def test_a_group_reuses_only_a_probe_that_all_its_ranks_took_part_in(monkeypatch):
    for key, value in found_speed.items():
        monkeypatch.setitem(found_speed, key, value)
    new, a, b = ({"found_speed": {"probe": name, "speed": [2e6, 0, False]}} for name in ("", "a", "b"))
    assert _known_speed([a, a], is_admission=False) == _known_speed([new, a], is_admission=True) == (2e6, 0, False)
    assert not any(_known_speed(facts, is_admission=False) for facts in ([a, b], [a, new], [new, new]))
    assert not _known_speed([new, new], is_admission=True)


def test_one_host_measures_nothing():
    def body(comm):
        assert link_speed(comm) is None

    run_group(2, body, transport="tcp")


@on_hosts
@pytest.mark.slow
@pytest.mark.parametrize(("places", "site"), [([0, 1, 0, 1], ""), ([0, 1, 2], ""), ([0, 0, 1, 2], "one")])
def test_all_ranks_and_groups_have_the_measured_link(places, site, monkeypatch):
    monkeypatch.setenv("PYCOLL_SITE", site)

    def body(_):
        with pycoll.init() as comm:
            if site or max(places) == 1:
                assert comm.stats()["operations"] == comm.stats()["wire_bytes"] == 0
            speed, part = link_speed(comm), comm.split(comm.rank < 2)
            assert set(comm.allgather_object(speed)) == {link_speed(part)}
            assert speed.rate <= 16 * MBIT  # A busy machine can only lower it.
        speed_probe.probe = site_probe.probe = None
        with pycoll.init() as again:
            assert link_speed(again) == speed

    run_on_hosts(places, body, "20mbit")


@on_hosts
@pytest.mark.slow
def test_a_pinned_link_is_not_probed_and_must_be_the_same_on_all_ranks():
    def body(rank):
        speed_probe.probe = site_probe.probe = None
        os.environ["PYCOLL_LINK"] = f"{10 + rank}Mbit/s,40ms"
        with pytest.raises(pycoll.MismatchError, match="PYCOLL_LINK differs between rank 1 and rank 0"):
            pycoll.init()
        os.environ["PYCOLL_LINK"] = "20Mbit/s,40ms"
        with pycoll.init() as comm:
            assert link_speed(comm) == (20 * MBIT, 0.04, False)
            assert (comm.allreduce(np.ones(1 << 14, np.float32)) == 3).all()
            assert comm.events()[-1]["algorithm"] == "direct"  # Only a long round trip allows it at this size.

    run_on_hosts([0, 1, 2], body)


def on_distant_hosts(places, body, rate, delay):
    """Returns what rank 0 has logged."""
    with Hosts(max(places) + 1, rate, delay) as hosts, Forks(hosts, places, body) as ranks:
        ended = ranks.wait(2 * DEADLINE)
    assert all(rank.returncode == 0 for rank in ended), "".join(rank.stdout + rank.stderr for rank in ended)
    return ended[0].stderr


@on_hosts
@pytest.mark.slow
@pytest.mark.parametrize(("pinned", "inside"), [("", None), ("4Mbit/s,64ms", FASTEST), ("4Mbit/s,64ms:9MB/s,0", 9e6)])
def test_a_group_inside_a_site_has_that_sites_link(pinned, inside, monkeypatch):
    """The first two ranks are hosts of their own in one network namespace, which no delay divides."""
    monkeypatch.setenv("PYCOLL_LINK", pinned)

    def body(rank):
        os.environ["PYCOLL_SITE"] = "aab"[rank]
        socket.sethostname(f"host{rank}")
        with pycoll.init() as world:
            part, across = world.split(rank == 2), world.split(rank == 1)
            assert rank == 1 or link_speed(across) == link_speed(world)
            assert link_speed(world).round_trip >= 0.064
            speed_probe.probe = None  # Later groups know it.
            again = world.split(rank == 2)
            if rank == 2:
                return
            assert set(part.allgather_object(link_speed(part))) == {link_speed(again), link_speed(part.dup())}
            assert link_speed(part).round_trip < 0.064
            assert not inside or link_speed(part).rate == inside
            # torch's groups meet anew.
            with pycoll.Communicator(make_group(GroupRendezvous(part, [0, 1]), part._settings)) as met:
                assert link_speed(met) == link_speed(part)

    on_distant_hosts([0, 0, 1], body, "4mbit", "35ms")


@on_hosts
@pytest.mark.slow
def test_a_link_that_is_too_long_for_a_probe_is_learned_and_no_sum_changes(monkeypatch):
    monkeypatch.setenv("PYCOLL_LOG", "info")
    monkeypatch.setenv("PYCOLL_LOSSLESS", "off")

    def body(rank):
        logging.basicConfig(force=True, level=logging.INFO)  # pytest's handlers would swallow the log.
        with pycoll.init() as comm:
            x, sums, algorithms = np.random.default_rng(rank).standard_normal(14_000, np.float32), set(), []
            while "pairwise" not in algorithms:
                assert len(algorithms) <= 32
                sums.add(comm.allreduce(x.copy()).tobytes())
                algorithms.append(comm.events()[-1]["algorithm"])
            assert algorithms[0] == "direct"
            assert len(sums) == len(set(comm.allgather_object(tuple(algorithms)))) == 1

    logged = on_distant_hosts([0, 1, 2], body, "2mbit", "35ms")
    assert "PYCOLL_LINK=16Mbit/s+,64ms" in logged
    assert 0.3 < float(re.findall(r"carries about (\S+) Mbit/s", logged)[-1]) < 2.5  # A busy machine lowers it.


@on_hosts
@pytest.mark.slow
def test_buckets_on_a_distant_link_send_no_more_than_they_must(monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setenv("PYCOLL_LINK", "16Mbit/s+,128ms")

    def body(_):
        with pycoll.init() as comm:
            weights = {f"w{i}": torch.nn.Parameter(torch.ones(512, 512)) for i in range(3)}
            inner = torch.optim.SGD(weights.values(), 0.1)
            optimizer = pycoll.DistributedOptimizer(inner, weights.items(), comm, codec="elias:2")
            sum((each * torch.randn(each.shape)).sum() for each in weights.values()).backward()
            optimizer.step()
            # Two shots send 1.5 payloads. Nothing hides the last bucket's latency, so it takes one shot, of three.
            payloads = (1.5 + 1.5 + 3) * 512 * 512 / 4
            assert payloads < optimizer.stats()["wire_bytes"] < 1.05 * payloads

    run_on_hosts([0, 1, 2, 3], body)
