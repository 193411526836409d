"""Data take the network that the job was started on, however the hosts got their addresses there."""

import logging
import os
import shutil
import socket
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from support import tunnel
from support.launch import check_command
from support.namespaces import LAUNCHER, Forks, Hosts, missing
from support.waiting import DEADLINE, until

import pycoll

import packets  # isort: skip (Importing `support` puts it on the path.)

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made"),
    pytest.mark.usefixtures("uncompressed"),
]
needs_nft = pytest.mark.skipif(not shutil.which("nft"), reason="NAT needs nft")
needs_ipv6 = pytest.mark.skipif(not Path("/proc/net/if_inet6").exists(), reason="this kernel has no IPv6")
BYTES = 200_000  # from each rank to each other
CABLE = "10.231.1.1"  # rank 0's address on eth1


@pytest.fixture(autouse=True)
def job(monkeypatch):
    monkeypatch.setenv("PYCOLL_SECRET", "the same long secret on all hosts")
    monkeypatch.setenv("PYCOLL_HEARTBEAT", str(DEADLINE))
    # The processors limit these links, so under load a search for sites would find unequal rates, and log that.
    monkeypatch.setenv("PYCOLL_SITE", "all")


def on(hosts, host, script):
    check_command(["nsenter", f"--net=/run/netns/{hosts.names[host]}", "sh", "-ec", script])


def busy_devices():
    """Those on which this host has sent more than greetings."""
    lines = (line.split(":") for line in Path("/proc/thread-self/net/dev").read_text().splitlines()[2:])
    return {name.strip() for name, counts in lines if int(counts.split()[8]) > BYTES / 2} - {"lo"}


def send_to_all(comm):
    for distance in range(1, comm.size):
        to, source = (comm.rank + distance) % comm.size, (comm.rank - distance) % comm.size
        got = comm.sendrecv(np.full(BYTES, comm.rank, np.uint8), to, np.empty(BYTES, np.uint8), source)
        assert (got == source).all()
    assert (comm.allreduce(np.ones(BYTES // 4, np.float32)) == comm.size).all()
    comm.barrier()
    print(*sorted(busy_devices()))


def run(hosts, places, body):
    """The ranks' busy devices, and their log."""
    with Forks(hosts, places, body) as ranks:
        ends = ranks.wait(2 * DEADLINE)
    assert all(end.returncode == 0 for end in ends), "".join(end.stderr for end in ends)
    return [end.stdout.strip() for end in ends], "".join(end.stderr for end in ends)


def started_with(variables):
    """The body of ranks that get variables(rank)."""

    def body(rank):
        logging.basicConfig(force=True)  # pytest's handlers would swallow the log.
        os.environ.update(variables(rank))
        with pycoll.init(DEADLINE) as comm:
            send_to_all(comm)

    return body


def started_at(address):
    return started_with(lambda _: {"MASTER_ADDR": address})


@pytest.mark.parametrize(
    ("script", "address"),
    [
        pytest.param("true", CABLE, id="second interface"),
        pytest.param("ip address add 10.231.1.10{n}/24 dev eth1", "10.231.1.101", id="secondary address"),
        pytest.param("ip address add 10.9.0.{n}/24 dev eth1 label eth1:1", "10.9.0.1", id="alias"),
        pytest.param(
            "ip address add 10.9.0.{n}/32 dev lo; ip route add 10.9.0.0/24 dev eth1 src 10.9.0.{n}",
            "10.9.0.1",
            id="routed to the loopback interface",
        ),
        pytest.param("ip address add fd00::{n}/64 dev eth1 nodad", "fd00::1", id="IPv6", marks=needs_ipv6),
        pytest.param(
            "ip -6 address flush dev eth1; ip address add fe80::{n}/64 dev eth1 nodad",
            "fe80::1%eth1",
            id="link-local",
            marks=needs_ipv6,
        ),
    ],
)
def test_data_take_the_network_of_the_rendezvous(script, address):
    with Hosts(3, "none,none") as hosts:
        for host in range(3):
            on(hosts, host, script.format(n=host + 1))
        assert run(hosts, [0, 0, 1, 2], started_at(address)) == (["eth1"] * 4, "")


@pytest.mark.parametrize("at_home", ["127.0.1.1", "10.231.0.1"])
def test_the_first_hosts_name_leads_elsewhere_on_that_host(at_home):
    def body(rank):
        resolve, address = socket.getaddrinfo, at_home if rank < 2 else CABLE
        socket.getaddrinfo = lambda host, *more, **named: resolve(address if host == "first" else host, *more, **named)
        with pycoll.init(DEADLINE, rank=rank, size=3, address="first:29500") as comm:
            send_to_all(comm)
            assert comm.join_address.startswith("10.231.1.")

    with Hosts(2, "none,none") as hosts:
        assert run(hosts, [0, 0, 1], body) == (["eth1"] * 3, "")


@pytest.mark.parametrize(
    "variables",
    [{"PYCOLL_INTERFACE": "eth1"}, {"PYCOLL_ADDRESS": "10.231.1.2"}, {"PYCOLL_PORT": "5000", "MASTER_ADDR": CABLE}],
    ids=["PYCOLL_INTERFACE", "PYCOLL_ADDRESS", "PYCOLL_PORT"],
)
@pytest.mark.parametrize("places", [[0, 1], [1, 0]], ids=["on rank 1", "on rank 0"])
def test_one_hosts_choice_holds_for_both_directions(variables, places):
    address = f"10.231.{int('MASTER_ADDR' in variables)}.{places[0] + 1}"
    body = started_with(lambda rank: (variables if places[rank] else {}) | {"MASTER_ADDR": address})
    with Hosts(2, "none,none") as hosts:
        assert run(hosts, places, body) == (["eth1"] * 2, "")


def test_each_rank_keeps_its_own_way_to_rank_0():
    body = started_with(lambda rank: {"MASTER_ADDR": CABLE} if rank == 2 else {})
    with Hosts(3, "none,none") as hosts:
        on(hosts, 1, "ip link del eth1")
        devices, log = run(hosts, range(3), body)
    assert devices == ["eth0 eth1", "eth0", "eth0 eth1"] and not log


def test_data_take_the_network_of_torchs_store():
    dist = pytest.importorskip("torch.distributed")
    pytest.importorskip("pycoll.torch")

    def body(rank):
        dist.init_process_group("pycoll", f"tcp://{CABLE}:29500", rank=rank, world_size=2)
        send_to_all(dist.group.WORLD.communicator)

    with Hosts(2, "none,none") as hosts:
        assert run(hosts, range(2), body)[0] == ["eth1"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("first", [CABLE, "localhost"])
def test_data_take_the_network_of_the_launchers_hosts(first, tmp_path):
    program = "import test_named_networks as test, pycoll; test.send_to_all(pycoll.init())"
    with Hosts(3, "none,none") as hosts:
        (ssh := tmp_path / "ssh.sh").write_text(
            f'#!/bin/bash\nexec {LAUNCHER} {hosts.group}$((${{1##*.}} - 1)) "${{@:2}}"'
        )
        ssh.chmod(0o755)
        line = ["-m", "pycoll.cli", "run", "--ssh", str(ssh), "--hosts", f"{first}:2,10.231.1.2,10.231.1.3"]
        line = hosts.on(0, [sys.executable, *line, sys.executable, "-c", program])
        result = hosts.run(line, 2 * DEADLINE, {"PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), *sys.path])})
    assert sorted(result.stdout.splitlines()) == [f"[{rank}] eth1" for rank in range(4)], result


def test_an_outage_of_the_network_is_waited_out(tmp_path):
    def body(_):
        os.environ["MASTER_ADDR"] = CABLE
        with pycoll.init(DEADLINE) as comm:
            comm.barrier()
            (tmp_path / str(comm.rank)).touch()
            until((tmp_path / "cut").exists)
            send_to_all(comm)

    with Hosts(2, "none,none") as hosts, Forks(hosts, range(2), body) as ranks:
        until(lambda: len(list(tmp_path.iterdir())) == 2)
        with hosts.dropping([(0, packets.sent_by("10.231.1.2")), (1, packets.sent_by(CABLE))], "eth1"):
            (tmp_path / "cut").touch()
            time.sleep(3.5)  # Dials time out meanwhile.
        ends = ranks.wait(DEADLINE)
    assert [(end.returncode, end.stdout) for end in ends] == [(0, "eth1\n")] * 2, ends


def test_a_host_that_cannot_be_called_on_the_network_calls_over_it():
    with Hosts(3, "none,none") as hosts, hosts.dropping([(1, packets.SYN)], "eth1"):
        assert run(hosts, range(3), started_at(CABLE)) == (["eth1"] * 3, "")


def test_two_hosts_that_the_network_does_not_connect_take_another_and_say_so():
    apart = [(1, packets.sent_by("10.231.1.3")), (2, packets.sent_by("10.231.1.2"))]
    with Hosts(3, "none,none") as hosts, hosts.dropping(apart, "eth1"):
        devices, log = run(hosts, range(3), started_at(CABLE))
    assert devices == ["eth1", "eth0 eth1", "eth0 eth1"]
    assert "go to 10.231.0." in log and "outside the job's network (10.231.1." in log, log


def joined_by_the_last(folder, size, variables, outside=str):
    """The body of ranks of which the last joins the others. outside: makes its PYCOLL_JOIN of rank 0's address."""

    def body(rank):
        os.environ.update(variables(rank), WORLD_SIZE=str(size - 1))
        if rank == size - 1:
            del os.environ["RANK"]
            os.environ["PYCOLL_JOIN"] = outside(until(lambda: (file := folder / "join").exists() and file.read_text()))
        comm = pycoll.init(DEADLINE)
        if rank == 0:
            (folder / "join").write_text(comm.join_address)
        while comm.size < size:
            time.sleep(0.02)
            comm = comm.grow()
        send_to_all(comm)
        comm.close()

    return body


@pytest.mark.parametrize("places", [[0, 1, 2], [0, 0, 1]], ids=["two hosts", "one host"])
def test_a_rank_joins_on_the_jobs_network(places, tmp_path):
    with Hosts(3, "none,none") as hosts:
        body = joined_by_the_last(tmp_path, 3, lambda rank: {"MASTER_ADDR": CABLE} if rank < 2 else {})
        assert run(hosts, places, body)[0] == ["eth1"] * 3


def test_a_rank_joins_from_another_network(tmp_path):
    with Hosts(3, "none,none") as hosts:
        on(hosts, 2, "ip link del eth1")
        body = joined_by_the_last(
            tmp_path, 3, lambda _: {"MASTER_ADDR": CABLE}, lambda address: address.replace(CABLE, hosts.address(0))
        )
        assert run(hosts, range(3), body)[0] == ["eth0 eth1", "eth0 eth1", "eth0"]


@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="a tunnel needs /dev/net/tun")
def test_hosts_behind_nat_meet_and_join_through_a_vpn(tmp_path):
    with Hosts(3) as hosts, hosts.firewalled(range(3)), tunnel.tunnel(hosts.names):
        body = joined_by_the_last(tmp_path, 4, lambda _: {"MASTER_ADDR": tunnel.address(0)})
        assert run(hosts, [0, 0, 1, 2], body)[0] == [tunnel.DEVICE] * 4


def put_behind_router(hosts, router, inner, forwarding):
    """The inner hosts get 172.17.0.1X. The router does not lead its own address back inside."""
    rules = f"""table ip router {{
      chain coming {{ type nat hook prerouting priority -100; {forwarding}; }}
      chain going {{ type nat hook postrouting priority 100; oifname eth0 masquerade; }}
    }}"""
    script = "ip link add inner up type bridge; ip address add 172.17.0.1/24 dev inner; "
    on(hosts, router, script + f"echo 1 >/proc/sys/net/ipv4/ip_forward; echo '{rules}' | nft -f -")
    for host in inner:
        on(hosts, host, "ip link del eth0")
        on(hosts, router, f"ip link add port{host} up master inner type veth peer name eth0 netns {hosts.names[host]}")
        script = f"ip address add 172.17.0.1{host}/24 dev eth0; ip link set eth0 up; "
        on(hosts, host, script + "ip route add default via 172.17.0.1")


@needs_nft
@pytest.mark.parametrize("joins", [False, True], ids=["at the start", "by a join"])
def test_two_hosts_share_an_external_address(joins, tmp_path):
    def variables(rank):
        return {"PYCOLL_PORT": "5000", "PYCOLL_ADDRESS": f"{hosts.address(3)}:{40000 + rank}"} if rank else {}

    with Hosts(4) as hosts:
        forwarding = "; ".join(f"iifname eth0 tcp dport 4000{host} dnat to 172.17.0.1{host}:5000" for host in (1, 2))
        put_behind_router(hosts, 3, [1, 2], forwarding)
        body = joined_by_the_last(tmp_path, 3, variables) if joins else started_with(variables)
        assert run(hosts, range(3), body) == (["eth0"] * 3, "")


@needs_nft
def test_rank_0_is_at_a_public_address_that_it_does_not_know():
    """As in a cloud. The other host is at home, and cannot be called."""
    with Hosts(3) as hosts, hosts.firewalled([1]):
        put_behind_router(hosts, 2, [0], "iifname eth0 dnat to 172.17.0.10")
        body = started_at(hosts.address(2))
        assert run(hosts, range(2), body) == (["eth0"] * 2, "")
