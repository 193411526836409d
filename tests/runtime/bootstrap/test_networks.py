"""Networks as they are rented: what works on them, and what init() says where nothing can."""

import os
import re

import numpy as np
import pytest
from support.launch import check_command
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE

import pycoll

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
SHORT = 5.0  # seconds after which init() gives up


def sum_and_pass_round(rank):
    with pycoll.init(DEADLINE) as comm:
        assert (comm.allreduce(np.full(200_000, rank + 1)) == 6).all()
        for way in (1, -1):  # Each rank is the first to send to each other.
            to, source = (rank + way) % 3, (rank - way) % 3
            assert (comm.sendrecv(np.full(200_000, rank), to, np.full(200_000, -1), source) == source).all()


@pytest.mark.parametrize(
    "network",
    [
        lambda hosts, _: hosts.without_udp(),
        lambda hosts, _: hosts.firewalled([2]),
        lambda hosts, port: hosts.closed(0, but=port),
    ],
    ids=["no UDP", "only the highest rank can dial", "only the lowest rank can dial"],
)
def test_a_job_runs(network):
    with Hosts(3) as hosts:
        ranks = Forks(hosts, range(3), sum_and_pass_round)
        with network(hosts, ranks.port), ranks:
            ends = ranks.wait(2 * DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends


def sentences_of_init(hosts, interfaces=None):
    """What each of three ranks raises. interfaces: PYCOLL_INTERFACE by rank."""

    def body(rank):
        if rank in (interfaces or {}):
            os.environ["PYCOLL_INTERFACE"] = interfaces[rank]
        with pytest.raises((pycoll.TransportError, pycoll.Timeout), match=r"^init: ") as raised:
            pycoll.init(SHORT)
        print(raised.value)

    with Forks(hosts, range(3), body) as ranks:
        ends = ranks.wait(DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends
    return [end.stdout for end in ends]


def names(sentence, hosts, source, target, address, cause):
    ends = (f"rank {rank} on host {hosts.names[rank]}" for rank in (source, target))
    return re.search(rf"{' cannot reach '.join(ends)} \({re.escape(address)}:\d+: [^)]*{cause}", sentence)


def test_a_firewall_on_both_sides_is_named():
    with Hosts(3) as hosts, hosts.firewalled([1, 2]):
        for sentence in sentences_of_init(hosts):
            assert names(sentence, hosts, 2, 1, hosts.address(1), "firewall"), sentence
            assert re.search("behind NAT .* VPN .* PYCOLL_ADDRESS", sentence), sentence


def test_a_rank_0_behind_nat_is_named():
    def body(rank):
        with pytest.raises(pycoll.Timeout, match=r"could not connect to rank 0 .* behind NAT .* VPN .* PYCOLL_ADDRESS"):
            pycoll.init(1, rank=1, size=2, address=f"{hosts.address(0)}:29500")

    with Hosts(2) as hosts, hosts.firewalled([0]), Forks(hosts, [1], body) as ranks:
        (end,) = ranks.wait(DEADLINE)
    assert end.returncode == 0, end


def test_a_wrong_address_is_named():
    """Two ranks announce an interface that leads nowhere. One alone would do no harm, since it can dial."""
    with Hosts(3) as hosts:
        for host in (1, 2):
            lines = f"link add inner up type bridge\naddr add 10.232.{host}.1/24 dev inner"
            check_command(["ip", "-n", hosts.names[host], "-batch", "-"], input=lines)
        for sentence in sentences_of_init(hosts, {1: "inner", 2: "inner"}):
            assert names(sentence, hosts, 2, 1, "10.232.1.1", "unreachable"), sentence


def test_an_mtu_black_hole_is_named_although_it_may_swallow_the_handshake():
    with Hosts(3) as hosts, hosts.black_hole():
        for sentence in sentences_of_init(hosts)[1:]:
            assert "MTU" in sentence


def test_an_mtu_black_hole_is_named_with_its_hosts(monkeypatch):
    monkeypatch.setenv("PYCOLL_SECURE", "0")
    with Hosts(3) as hosts, hosts.black_hole():
        for sentence in sentences_of_init(hosts):
            pairs = [(1, 0), (2, 0), (2, 1)]
            assert any(names(sentence, hosts, a, b, hosts.address(b), "MTU") for a, b in pairs), sentence
            assert "NAT" not in sentence
