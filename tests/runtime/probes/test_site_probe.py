"""The round trips from which the search for sites starts, and the connections that it opens."""

import socket
from functools import partial
from types import SimpleNamespace

import pytest
from support.launch import run_group
from support.proxies import relay, serving
from support.waiting import DEADLINE, NEVER

from pycoll import _core
from pycoll.comm import site_probe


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


@pytest.mark.parametrize("has_proxy", [False, True])
def test_the_kernel_tells_no_round_trip_through_a_proxy(has_proxy):
    """It would be that to the proxy, which may be much nearer than the rank."""

    def forward(port, caller):
        with socket.create_connection(("127.0.0.1", port), DEADLINE, ("127.0.0.1", 0)) as callee:  # another port
            relay(caller, callee)

    links = [_core.TcpLink(bytes(32), rank, 2, (NEVER, NEVER), ["127.0.0.1"]) for rank in range(2)]
    with serving(partial(forward, links[0].port)) as first, serving(partial(forward, links[1].port)) as second:
        ports = (first, second) if has_proxy else (link.port for link in links)
        places = [("here", ["127.0.0.1"], port, [], [], b"", []) for port in ports]
        for link in links:
            link.lingers = False
            link.connect(places, [])
        assert not any(link.await_joined(DEADLINE) for link in links)
        assert [link.round_trip_to(1 - link.rank) > 0 for link in links] == [not has_proxy] * 2
