"""Who gets into a job, and what it listens at."""

import json
import os
import re
import resource
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_command, run_group
from support.namespaces import LAUNCHER, Hosts, missing
from support.ports import listening
from support.waiting import Flags, until

import pycoll
from pycoll.runtime.control.connection import Refused
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment import rank_state
from pycoll.runtime.security.key import Key, split_address

WORKER = str(Path(__file__).parents[2] / "workers" / "listening.py")
PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "security.md").read_text()
RUN = [sys.executable, "-m", "pycoll.cli", "run", "--quiet"]


@contextmanager
def job(folder, kind, *options):
    (running := folder / "running").touch()
    line = [*RUN, "--launcher", "env", "-n", "3" if kind == "vacant" else "2", "--env", "PYCOLL_HEARTBEAT=30"]
    line += [*options, WORKER, str(running), kind]
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield sorted((json.loads(process.stdout.readline()) for _ in range(2)), key=lambda each: each["rank"])
        finally:
            running.unlink()
        assert process.wait(60) == 0


@contextmanager
def strangers_at(port, takes_datagrams):
    """1,000 of them, idle, slow or with garbage."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as held, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        held.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for i in range(1000):
            said = (b"?" + os.urandom(300))[: (0, 3, 300)[i % 3]]  # By chance, it could begin as TLS does.
            held.enter_context(socket.create_connection(("127.0.0.1", port), 30)).sendall(said)
            if takes_datagrams:
                datagrams.sendto(said, ("127.0.0.1", port))
        yield


def resident_bytes(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()


@pytest.mark.cold
@pytest.mark.parametrize("kind", ["plain", "elastic", "handover", "traced", "vacant"])
@pytest.mark.slow
def test_every_listener_is_documented_and_guarded(kind, tmp_path):
    """Also among strangers, who come to each of rank 0's ports. The ranks check their sums meanwhile."""
    if kind in ("handover", "traced"):
        pytest.importorskip("torch" if kind == "handover" else "prometheus_client")
    metrics = free_port()
    options = {"elastic": ["--elastic", "1:2"], "traced": ["--env", f"PYCOLL_METRICS=127.0.0.1:{metrics}"]}
    with job(tmp_path, kind, *options.get(kind, [])) as ranks, ExitStack() as newcomer:
        names = {port: name for rank in ranks for name, port in rank["ports"].items()} | {metrics: "metrics"}
        names |= {int(rank["join"].rpartition(":")[2]): "join" for rank in ranks if rank["join"]}
        if kind == "handover":
            asking = newcomer.enter_context(closing(dial([ranks[0]["join"]], Key(), 60)))
            asking.request("ask", b"", 5)
            names |= {int(address.rpartition(":")[2]): "state" for address in json.loads(asking.receive(60))}
        if kind == "vacant":
            until(lambda: ranks[0]["ports"]["rendezvous"] in listening(ranks[0]["pid"])["tcp"])
        seen = set()
        for rank in ranks:
            found, memory = listening(rank["pid"]), resident_bytes(rank["pid"])
            assert found["udp"] == {rank["ports"]["data"]}
            assert all(f"`{name[1:].rpartition('-')[0]}-" in PAGE for name in found["unix"]), found
            for port in found["tcp"]:
                seen.add(name := names[port])
                (row,) = re.findall(rf"^\| {name} \|.*", PAGE, re.MULTILINE)
                if name == "metrics":
                    assert "public" in row
                    continue
                with nullcontext() if rank["rank"] else strangers_at(port, port in found["udp"]):
                    with pytest.raises(ConnectionError if name == "data" else Refused):
                        dial([f"127.0.0.1:{port}"], Key("", "given"), 60, once=True)
                    assert resident_bytes(rank["pid"]) - memory <= 10e6
        more = {"handover": ["state"], "traced": ["monitor"], "vacant": ["rendezvous"]}.get(kind, [])
        assert seen - {"metrics"} == {"data", *["join"] * (kind != "plain"), *more}


MEMBER = """
import sys, pycoll
comm = pycoll.init(60, rank=0, size=1, address=sys.argv[1]) if sys.argv[1:] else pycoll.init(60)
if comm.rank == 0:
    print(comm.join_address, flush=True)
size, secret = comm.size, comm._settings.key.secret
while comm.size == size:
    comm = comm.grow()
assert comm._settings.key.secret == secret != ""
comm.barrier()
"""
NEWCOMER = """
import os, sys, pycoll
"".encode("idna")
os.setuid(int(sys.argv[1]))
pycoll.init(float(sys.argv[2])).barrier()
"""


def joins(address, user=None, seconds=60, **variables):
    line = [sys.executable, "-c", NEWCOMER, str(os.geteuid() if user is None else user), str(seconds)]
    variables |= {"PYCOLL_JOIN": address}
    done = run_command(line, 90, env=os.environ | variables)
    assert done.returncode == 0 or "could not join the job" in done.stderr, done
    assert "@" not in done.stderr.splitlines()[-1] if done.returncode else True
    return done.returncode == 0


@contextmanager
def member(line):
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip()
            assert process.wait(60) == 0
        finally:
            process.kill()


def test_a_job_at_a_loopback_address_admits_its_user_only():
    with member([sys.executable, "-c", MEMBER, f"127.0.0.1:{free_port()}"]) as address:
        assert re.fullmatch(r"127\.0\.0\.1:\d+", address)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.2", int(address.rpartition(":")[2])), 5)
        assert os.geteuid() != 0 or not joins(address, 65534, seconds=0.5)
        assert joins(address)


@pytest.mark.sweep
@pytest.mark.parametrize("key_by", ["user", "address", "secret"])
def test_a_launched_job_admits_its_user_and_who_has_its_key(key_by):
    with member([*RUN, "--launcher", "env", "-n", "2", sys.executable, "-c", MEMBER]) as address:
        key, bare = split_address(address)
        assert key and (os.geteuid() != 0 or not joins(bare, 65534, seconds=0.5))
        secret = {"PYCOLL_SECRET": key.secret} if key_by == "secret" else {}
        assert joins(address if key_by == "address" else bare, **secret)


def test_a_wrong_setting_of_rank_0_is_named_by_all():
    program = "import os, pycoll\nos.environ['PYCOLL_ALGO'] = '' if int(os.environ['RANK']) else 'x'\npycoll.init(60)"
    line = [*RUN, "--launcher", "env", "-n", "2", sys.executable, "-c", program]
    done = run_command(line, 90)
    assert done.stderr.count('InvalidArgument: algo is "x"') >= 2 and "keys differ" not in done.stderr, done


KEYS = """
import os, pathlib, pycoll
comm = pycoll.init(60)
secret = comm._settings.key.secret
assert len(secret) >= 6 and len(set(comm.allgather_object(secret))) == 1
assert secret == os.environ.get("PYCOLL_SECRET", secret)
for line in pathlib.Path("/proc").glob("[0-9]*/cmdline"):
    try:
        assert secret.encode() not in line.read_bytes()
    except OSError:
        pass
comm.grow()
"""


@pytest.mark.sweep
@pytest.mark.skipif(bool(missing()), reason="no hosts on this machine")
@pytest.mark.parametrize("secret", [False, True])
def test_keys_reach_other_hosts_without_a_command_line(secret, monkeypatch):
    if secret:
        monkeypatch.setenv("PYCOLL_SECRET", os.urandom(8).hex())
    with Hosts(2) as hosts:
        line = [*RUN, "--ssh", LAUNCHER, "--hosts", ",".join(hosts.names), "--env", "PYCOLL_HEARTBEAT=30"]
        result = hosts.run(hosts.on(0, [*line, sys.executable, "-c", KEYS]), 90)
    assert result.returncode == 0 and "PYCOLL_SECRET" not in result.stdout + result.stderr, result


ONE_MACHINE = """
import sys, pycoll
comm = pycoll.init(60, "tcp", rank=int(sys.argv[1]), size=3, address=sys.argv[2])
assert len(set(comm.allgather_object(comm.join_address.rpartition("@")[0])) - {""}) == 1 and "@" in comm.join_address
"""


def test_ranks_of_one_machine_draw_a_key_while_they_meet():
    address = f"0.0.0.0:{free_port()}"
    ranks = [subprocess.Popen([sys.executable, "-c", ONE_MACHINE, str(rank), address]) for rank in range(3)]
    assert [rank.wait(90) for rank in ranks] == [0, 0, 0]


def test_a_join_address_is_not_written_to_a_folder_of_another_user(tmp_path, monkeypatch):
    monkeypatch.setenv("PYCOLL_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("PYCOLL_RUN_RANK", "0")
    rank_state.publish("own")
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    rank_state.publish("KEY@host:1")
    assert (tmp_path / "join.0").read_text() == "own"


def test_a_message_is_not_received_once_close_has_ended_its_send(monkeypatch):
    """The receiver comes while the sender's close() is still under way."""
    monkeypatch.setenv("PYCOLL_SINGLE_COPY", "1")
    flags = Flags()

    def body(comm):
        x = np.ones(8 << 20, np.uint8)
        comm.barrier()
        if comm.rank == 0:
            comm.send(x, 1, wait=False)._when_done(lambda: (x.fill(2), flags.set(0), flags.wait(1)))
            comm.timeout = 0.05  # for which close() waits; the send keeps its own
            comm.close()
        else:
            flags.wait(0)
            work = comm.recv(x, 0, wait=False)
            with suppress(pycoll.Error):
                work.wait(0.2)
            flags.set(1)
            assert isinstance(work.exception(), pycoll.Error)

    run_group(2, body)


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "each"), [("shm", 1), ("tcp", 4)])
def test_descriptors_grow_at_most_linearly_with_the_ranks(transport, each):
    def body(comm):
        comm.alltoall(np.ones(1024 * comm.size))
        assert len(os.listdir("/proc/self/fd")) - inherited <= 20 + each * comm.size
        comm.barrier()

    inherited = len(os.listdir("/proc/self/fd"))
    run_group(32, body, transport=transport, heartbeat=30)
