"""The TCP data port and its heartbeats as a caller sees them. tests/cpp/test_data_port.cc has the proofs in detail."""

import hmac
import inspect
import os
import resource
import socket
import ssl
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from support.launch import FileRendezvous, run_forked, run_group
from support.namespaces import LAUNCHER, Hosts, missing
from support.secure_jobs import parties

import pycoll
from pycoll import _core
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.security.certificates import subject_in
from pycoll.runtime.security.key import Key
from pycoll.runtime.security.rank_guard import Sources, guard_of_caller

KEY = bytes(range(32))
NOTES, HEARTBEAT, ANSWER = 0, 1, 2


def hello(purpose, serial, sender=1, receiver=0, key=KEY):
    """As docs/internals/wire.md has it."""
    head = struct.pack("<IHBBQii16x", 0x50434F54, 7, purpose, 0, serial, sender, receiver)
    return head + hmac.digest(key, head, "sha256")


def reply_to(link, message):
    with socket.create_connection(("127.0.0.1", link.port), 30) as connection:
        connection.sendall(message)
        return connection.recv(72)


def eventually(holds):
    deadline = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.002)


def test_a_hello_needs_the_key_and_counts_once():
    link = _core.TcpLink(KEY, 0, 3, (30, 30), ["127.0.0.1"])
    assert reply_to(link, hello(NOTES, 1, key=bytes(32))) == b""
    assert reply_to(link, hello(NOTES, 1, sender=2, receiver=1)) == b""
    assert reply_to(link, hello(NOTES, 1)) == hello(ANSWER, 1, sender=0, receiver=1)
    assert reply_to(link, hello(NOTES, 1)) == b""
    assert reply_to(link, hello(NOTES, 2)) == hello(ANSWER, 2, sender=0, receiver=1)


def test_a_heartbeat_needs_the_key_and_counts_once():
    link = _core.TcpLink(KEY, 0, 2, (30, 30), ["127.0.0.1"])
    wrong = [hello(HEARTBEAT, 5), hello(HEARTBEAT, 4), hello(HEARTBEAT, 9, key=bytes(32)), hello(HEARTBEAT, 9) + b"!"]
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for message in [hello(HEARTBEAT, 5), hello(HEARTBEAT, 6), *wrong]:
            sender.sendto(message, ("127.0.0.1", link.port))
    eventually(lambda: link.refused >= len(wrong))
    assert reply_to(link, hello(NOTES, 1)) and link.refused == len(wrong)


def test_all_ranks_name_the_one_with_another_secret(tmp_path):
    def be(rank):
        settings = Settings(20, transport="tcp", key=Key("theirs" if rank == 2 else "ours", "given"))
        with pytest.raises(pycoll.MismatchError, match="rank 2 and rank 0 do not accept each other"):
            make_group(FileRendezvous(tmp_path, rank, 3, 30), settings)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(be, range(3)))


def bound_addresses(port):
    """Of the sockets of this network namespace that wait for anybody at the port: protocol and address."""
    found = []
    for table, waiting in [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")]:
        path = Path("/proc/net", table)
        for row in map(str.split, path.read_text().splitlines()[1:] if path.exists() else []):
            host, number = (int(part, 16) for part in row[1].split(":"))
            if number == port and row[3] == waiting:
                found.append(f"{table[:3]} {socket.inet_ntoa(struct.pack('=I', host % 2**32)) if host else 'all'}")
    return found


def test_ranks_of_one_machine_listen_on_loopback_only():
    def body(comm):
        assert bound_addresses(comm._roster.tcp_link.port) == ["tcp 127.0.0.1", "udp 127.0.0.1"]

    run_group(2, body, transport="tcp")


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_ranks_listen_on_the_interface_that_they_name():
    """Those of host 1 name eth1, although their calls to host 0 leave by eth0."""
    program = f"""
import os, socket, struct, numpy as np, pycoll
from pathlib import Path
{inspect.getsource(bound_addresses)}
if socket.gethostname()[-1] == "1":
    os.environ["PYCOLL_INTERFACE"] = "eth1"
comm = pycoll.init(timeout=20)
assert (comm.alltoall(np.full(4, comm.rank)) == np.arange(4)).all()
print(*bound_addresses(comm._roster.tcp_link.port))
comm.barrier()"""
    with Hosts(2, "none,none") as hosts:
        run = [sys.executable, "-m", "pycoll.cli", "run", "--ssh", LAUNCHER, "--env", "PYCOLL_HEARTBEAT=30"]
        run += ["--hosts", ",".join(f"{name}:2" for name in hosts.names), sys.executable, "-c", program]
        result = hosts.run(hosts.on(0, run), 90)
    wanted = [f"[{rank}] tcp {host} udp {host}" for rank, host in enumerate(2 * ["all"] + 2 * ["10.231.1.2"])]
    assert result.returncode == 0 and sorted(result.stdout.splitlines()) == wanted, result


def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 4096, reason="the callers need 4096 descriptors")
def test_a_job_goes_on_under_a_flood():
    """Rank 1 makes 1,000 connections of each kind to rank 0: idle, with a part of a hello, and with garbage."""

    def add_in_a_new_group(comm):
        with comm.dup() as group:
            assert (group.allreduce(np.ones(1000)) == 2).all()

    def body(comm):
        link, held = comm._roster.tcp_link, []
        resource.setrlimit(resource.RLIMIT_NOFILE, (4096 if comm.rank else 1024, 4096))
        address = ("127.0.0.1", int(comm.allgather(np.array([link.port]))[0]))
        add_in_a_new_group(comm)
        comm.barrier(wait=False).wait()  # It starts the engine's thread, which a late peer would start later.
        memory, threads = resident_bytes(), len(os.listdir("/proc/self/task"))
        for length in (0, 10, 1000):
            if comm.rank == 1:
                with socket.socket(type=socket.SOCK_DGRAM) as datagrams:
                    for _ in range(1000):
                        held.append(socket.create_connection(address, 30))
                        held[-1].sendall(os.urandom(length))
                        datagrams.sendto(os.urandom(length), address)
            add_in_a_new_group(comm)
        if comm.rank == 0:
            eventually(lambda: link.refused >= 1700)
            assert resident_bytes() - memory <= 10e6 and len(os.listdir("/proc/self/task")) <= threads
        comm.barrier()

    outcomes = run_forked(2, body, transport="tcp")
    assert [(outcome.code, outcome.output) for outcome in outcomes] == [(0, "")] * 2


@pytest.mark.parametrize("is_pinned", [False, True])
def test_with_tls_the_links_key_makes_nobody_another_partys_rank(tmp_path, is_pinned):
    parties(tmp_path, alice="member", bob="member", carol="member")
    guard = guard_of_caller("test", Sources(folder=tmp_path / "alice"))
    link = _core.TcpLink(KEY, 0, 3, (30, 30), ["127.0.0.1"], guard.context)

    if is_pinned:
        certificate = guard_of_caller("test", Sources(folder=tmp_path / "bob")).certificate
        link.pin({1: (certificate, subject_in(certificate))})

    def answer_to(party, serial):
        context = ssl.create_default_context(cafile=tmp_path / "ca/ca.pem")
        context.load_cert_chain(tmp_path / party / "cert.pem", tmp_path / party / "key.pem")
        plain = socket.create_connection(("127.0.0.1", link.port), 30)
        with context.wrap_socket(plain, server_hostname="pycoll") as connection:
            connection.sendall(hello(NOTES, serial))
            return connection.recv(72)

    assert is_pinned or answer_to("bob", 1) == hello(ANSWER, 1, sender=0, receiver=1)
    assert answer_to("carol", 2) == b"" and [each[1] for each in link.take_refusals()] == ["no rank"]
    assert answer_to("bob", 2) == hello(ANSWER, 2, sender=0, receiver=1)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for key in (KEY, bytes(32)):
            sender.sendto(hello(HEARTBEAT, 1, key=key), ("127.0.0.1", link.port))
    eventually(lambda: link.refused == 3)
    link.expel(1)
    assert answer_to("bob", 3) == b""
