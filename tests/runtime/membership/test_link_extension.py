"""An admission extends the members' link."""

import os

import numpy as np
import pytest
from support.ports import connections_at
from support.secure_jobs import SECRET, ends, well
from support.waiting import DEADLINE, Flags, until

import pycoll
from pycoll import _core
from pycoll.runtime.bootstrap import tcp_link
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.membership import backoff, join


def start(rank, members, port, file):
    """Ranks from `members` on join the others."""
    join._MEETING_SECONDS, backoff._SHORTEST_FAILURE = DEADLINE, 0
    if rank >= members:
        os.environ["PYCOLL_JOIN"] = until(lambda: file.exists() and file.read_text())
        return pycoll.init()
    comm = pycoll.init(rank=rank, size=members, address=f"127.0.0.1:{port}")
    if rank == 0:
        file.write_text(comm.join_address)
    return comm


def grown(comm, size):
    while comm.size < size:
        comm = comm.grow()
    assert comm.allreduce(np.ones(1)) == size
    return comm


@pytest.mark.sweep
@pytest.mark.parametrize(("members", "secure", "shares_port"), [(3, 0, False), (3, 1, True), (18, 1, False)])
def test_control_connections_keep_their_ports(tmp_path, members, secure, shares_port):
    port = free_port()

    def body(rank):
        def note(link, rendezvous, *rest, original=tcp_link._await_joined):
            """No data connection exists yet."""
            tcp_link._await_joined = original
            original(link, rendezvous, *rest)
            control.update(connections_at([link.port]))
            rendezvous.allgather(b"")

        control = set()
        if rank < members:
            tcp_link._await_joined = note
        if shares_port:
            pycoll.runtime.bootstrap.group.network_namespace = lambda: f"host {rank % 2}"
        comm = start(rank, members, port, tmp_path / "address")
        link = comm._roster.tcp_link
        comm = grown(comm, members + 2)
        assert comm._roster.tcp_link is link and comm.allreduce(np.array([len(control)])) > 0
        until(lambda: control <= connections_at([link.port]))
        assert sum(map(bool, link.certificates())) == secure * (members + 1)
        assert len(set(comm.allgather_object(tuple(tcp_link.known_links(comm._settings.key))))) == 1

    shared = {"PORT": free_port(), "ADDRESS": "127.0.0.1"} if shares_port else {}
    well(ends([{"SECURE": secure, "SECRET": SECRET} | shared] * (members + 2), body))


@pytest.mark.parametrize("step", ["_gather_addresses", "_await_joined"])
def test_the_number_of_a_failed_attempt_is_not_reused(tmp_path, step):
    """After a failure in the first of these steps, the members disagree on the size of the link."""
    port, original = free_port(), getattr(tcp_link, step)

    def fail_once(*_):
        setattr(tcp_link, step, original)
        raise pycoll.TransportError("no route")

    def body(rank):
        comm = start(rank, 2, port, tmp_path / "address")
        link = comm._roster.tcp_link
        if rank == 1:
            setattr(tcp_link, step, fail_once)
        comm = grown(comm, 3)
        assert comm._roster.tcp_link is link and comm.allgather_object(link.rank) == [0, 1, 3]

    well(ends([{"SECRET": SECRET}] * 3, body))


@pytest.mark.parametrize("why", ["subgroup", "loopback"])
def test_a_link_that_cannot_be_extended_is_replaced(tmp_path, why):
    port, flags = free_port(), Flags()

    def body(rank):
        if rank == 3:
            if why == "loopback":
                pycoll.runtime.bootstrap.group.network_namespace = lambda: "another host"
            return grown(start(rank, 3, port, tmp_path / "part"), 3 + (why == "loopback"))
        comm = start(rank, 3, port, tmp_path / "world")
        if not (part := comm.split(None if (rank, why) == (2, "subgroup") else 0)):
            return flags.wait(0)
        if rank == 0:
            (tmp_path / "part").write_text(part.join_address)
        assert grown(part, part.size + 1)._roster.tcp_link is not comm._roster.tcp_link
        return flags.set(0)

    well(ends([{"SECRET": SECRET, "INTERFACE": "lo"}] * 4, body))


def test_connections_to_excluded_ranks_do_not_pile_up():
    def make(rank):
        return _core.TcpLink(bytes(32), rank, rank + 1, (30, 30), ["127.0.0.1"])

    def place(link):
        return "here", ["127.0.0.1"] if link else [], link.port if link else 0, [], [], "", []

    member, excluded = make(0), []
    for rank in range(1, 15):
        member.grow(rank + 1)
        excluded.append(newcomer := make(rank))
        for link in (member, newcomer):
            link.connect([place(member), *[place(None)] * (rank - 1), place(newcomer)], [], rank)
        assert not member.await_joined(DEADLINE)
        member.give_up(rank)
    ports = [link.port for link in (member, *excluded)]
    # Nine ranks are left, each with both ends of a control connection and a sentinel in this process.
    until(lambda: len(connections_at(ports)) == 9 * 4)
