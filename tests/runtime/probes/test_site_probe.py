"""The round trips from which the search for sites starts, and the connections that it opens."""

import socket
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.launch import run_group
from support.namespaces import missing, run_on_hosts
from support.proxies import relay, serving
from support.waiting import DEADLINE, NEVER, until

import pycoll
from pycoll import _core
from pycoll.comm import site_probe
from pycoll.runtime.probes.pair_probe import Link


def test_the_shortest_round_trip_counts():
    """Noise only ever adds time. On rank 0's clock, the first ping takes 10 s and the second 3 s."""

    def body(comm):
        site_probe.time = SimpleNamespace(perf_counter=iter([1.0, 11.0, 20.0, 23.0, 30.0]).__next__)
        assert site_probe._round_trips(comm, [(0, 1)]) == [3.0] * (comm.rank == 0)

    run_group(2, body)


def test_only_pairs_that_the_kernel_cannot_time_are_pinged():
    """The group's ranks are in another order than the link's, whose ranks 2 and 0 have a proxy between them."""

    def body(world):
        comm = world.split(0, -world.rank)
        _core.TcpLink.round_trip = 0.05
        _core.TcpLink.round_trip_to = lambda link, rank: {(2, 1): 0.02, (2, 0): 0.0, (1, 0): 0.03}[link.rank, rank]
        site_probe._round_trips = lambda _, pairs: [0.04 for a, _ in pairs if a == comm.rank]
        network = site_probe._Network(comm, comm, [0, 1, 2])
        assert network.round_trips([(0, 1), (0, 2), (1, 2)]) == [0.02, 0.04, 0.03]

    run_group(3, body, transport="tcp")


def established():
    """The number of this host's TCP connections: the kernel's CurrEstab."""
    names, values = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line[:4] == "Tcp:")
    return int(values[names.index("CurrEstab")])


def streams_to_a_far_peer():
    with socket.socket() as trial:
        try:
            trial.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        except OSError:
            return 8
    return 2


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_the_search_connects_only_the_far_hosts_whose_rates_it_measures():
    """Each connection costs both ends a TLS handshake. Four hosts have six pairs, and the search times four."""

    def body(rank):
        def probe(comm, pairs, _):
            rendezvous, control, sentinels, each_way = 1 if rank else 3, 3, 3, streams_to_a_far_peer()
            # A pair may dial twice on a busy machine, but keeps one socket.
            until(lambda: established() == rendezvous + control + sentinels + 2 * each_way * (3 + 2))
            counted.append(pairs)
            return [Link(a, b, 1e-4, 1e9, 1e9) for a, b in pairs if a == comm.rank]

        counted, site_probe.probe, _core.TcpLink.round_trip = [], probe, 0.04
        pycoll.init(DEADLINE).barrier()
        assert len(counted) == 1

    run_on_hosts(range(4), body)


@pytest.mark.parametrize("has_proxy", [False, True])
def test_the_kernel_tells_no_round_trip_through_a_proxy(has_proxy):
    """It would be that to the proxy, which may be much nearer than the rank."""

    def forward(port, caller):
        with socket.create_connection(("127.0.0.1", port), DEADLINE, ("127.0.0.1", 0)) as callee:  # another port
            relay(caller, callee)

    links = [_core.TcpLink(bytes(32), rank, 2, (NEVER, NEVER), ["127.0.0.1"]) for rank in range(2)]
    with serving(partial(forward, links[0].port)) as first, serving(partial(forward, links[1].port)) as second:
        ports = (first, second) if has_proxy else (link.port for link in links)
        places = [("here", ["127.0.0.1"], port, [], [], b"") for port in ports]
        for link in links:
            link.lingers = False
            link.connect(places, [])
        assert not any(link.await_joined(DEADLINE) for link in links)
        assert [link.round_trip_to(1 - link.rank) > 0 for link in links] == [not has_proxy] * 2
