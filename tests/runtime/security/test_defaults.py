"""Without any setting, a job between machines has a key and uses TLS, or does not start."""

import io
import os
import stat
import subprocess
import sys
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stderr
from pathlib import Path

import pytest
from support.capture import Capture, readable
from support.launch import available, run_command
from support.namespaces import LAUNCHER, Hosts, missing, run_on_hosts
from support.waiting import DEADLINE, until

import pycoll
from pycoll.runtime.bootstrap import tcp_rendezvous
from pycoll.runtime.control import dial as dialing
from pycoll.runtime.security import user_key
from pycoll.runtime.security.key import Key, draw, split_address

CAPTURED = str(Path(__file__).parents[2] / "support" / "capture.py")
on_hosts = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
RUN = [sys.executable, "-m", "pycoll.cli", "run", "--quiet"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


@pytest.fixture(autouse=True)
def key_file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for name in "PYCOLL_SECURE", "PYCOLL_SECRET":
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "pycoll" / "secret"


def use_own_home(name):
    os.environ["XDG_CONFIG_HOME"] += f"/{name}"


# ---- Ways to start, for forks that have the variables of a start by hand


def by_hand():
    return pycoll.init(DEADLINE)


def by_address():
    rank, size, host, port = (os.environ.pop(name) for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"))
    return pycoll.init(DEADLINE, rank=int(rank), size=int(size), address=f"{host}:{port}")


def by_kubernetes():
    os.environ["JOB_COMPLETION_INDEX"] = os.environ.pop("RANK")
    return pycoll.init(DEADLINE)


def by_srun():
    env = os.environ
    env.update(SLURM_PROCID=env.pop("RANK"), SLURM_STEP_NUM_TASKS=env.pop("WORLD_SIZE"))
    env.update(SLURM_STEP_NODELIST=env.pop("MASTER_ADDR"))
    return pycoll.init(DEADLINE)


def through_one_port():
    os.environ["PYCOLL_PORT"] = os.environ["MASTER_PORT"]
    return pycoll.init(DEADLINE)


def by_torch(backend="pycoll"):
    import torch.distributed

    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    torch.distributed.init_process_group(backend)
    return pycoll.init(DEADLINE)


def beside_gloo():
    return by_torch("gloo")


STARTS = [by_hand, by_address, by_kubernetes, by_srun, through_one_port, by_torch, beside_gloo]


def prepare(start):
    if start in (by_torch, beside_gloo):
        pytest.importorskip("pycoll.torch")


@on_hosts
@pytest.mark.parametrize("start", STARTS)
def test_packets_show_nothing(start, key_file):
    def body(rank):
        assert readable(start) == []

    prepare(start)
    run_on_hosts((0, 0, 1), body)
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600


@on_hosts
@pytest.mark.parametrize(("variables", "transport"), [({}, "tcp with TLS"), ({"PYCOLL_SECURE": "0"}, "tcp")])
def test_the_log_says_whether_tls_is_on(variables, transport, caplog):
    def body(rank):
        os.environ.update(variables, PYCOLL_LOG="info")
        by_hand().barrier()
        assert rank or f"2 ranks on 2 nodes over {transport}, " in caplog.text, caplog.text

    run_on_hosts((0, 1), body)


def before_gloo():
    by_hand()
    os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + 1)
    return beside_gloo()


@on_hosts
@pytest.mark.parametrize(
    ("start", "variables", "is_told"),
    [
        (beside_gloo, {}, True),
        (before_gloo, {}, True),
        (by_torch, {}, False),
        (beside_gloo, {"PYCOLL_REPLACE_GLOO": "0"}, False),
        (beside_gloo, {"PYCOLL_SECURE": "0"}, False),
    ],
)
def test_a_scripts_own_gloo_group_gets_one_line(start, variables, is_told):
    def body(rank):
        os.environ.pop("PYCOLL_REPLACE_GLOO", None)
        os.environ.update(variables)
        with redirect_stderr(io.StringIO()) as said:
            start().barrier()
        assert said.getvalue().count("the traffic of Gloo is not encrypted") == (is_told and rank == 0)

    prepare(by_torch)
    run_on_hosts((0, 1), body)


@on_hosts
@pytest.mark.parametrize("start", [by_hand, by_torch])
def test_a_secret_replaces_the_file(start, key_file):
    def body(rank):
        use_own_home(rank)
        if rank:
            os.environ["PYCOLL_SECRET"] = secret
        else:
            user_key.key_file().parent.mkdir(parents=True)
            user_key.key_file().write_text(secret)
        assert readable(start) == []

    prepare(start)
    secret = draw().secret
    run_on_hosts((0, 1), body)


@on_hosts
@pytest.mark.parametrize("start", [by_hand, by_torch])
@pytest.mark.parametrize("shares_home", [True, False])
def test_one_setting_allows_plaintext_and_joins_still_need_a_key(start, shares_home):
    def body(rank):
        os.environ["PYCOLL_SECURE"] = "0"
        use_own_home("all" if shares_home else rank)
        assert {"array", "object"} <= set(readable(start))
        comm = pycoll.init()
        key, address = split_address(comm.allgather_object(comm.join_address)[1 - rank])
        assert bool(key) != shares_home
        own = comm._settings.key
        dialing.dial([address], own, DEADLINE).close()
        for other in own.with_secret_of(draw()), own.with_secret_of(Key("", "given")):
            with pytest.raises(ConnectionError, match="the keys differ"):
                dialing.dial([address], other, DEADLINE)
        comm.barrier()

    prepare(start)
    run_on_hosts((0, 1), body)


@on_hosts
@pytest.mark.parametrize("start", [by_hand, through_one_port, by_torch])
def test_all_ranks_hear_that_their_keys_differ(start, monkeypatch):
    def body(rank):
        use_own_home(rank == 2)
        with pytest.raises(pycoll.Error, match=r"keys differ; copy \S+/pycoll/secret .* the same PYCOLL_SECRET") as it:
            start()
        assert not isinstance(it.value, pycoll.Timeout)

    def check_refused_ranks(self, bodies, heard):  # Rank 1 has all the time to arrive.
        return bodies and original(self, bodies, heard)

    prepare(start)
    original = tcp_rendezvous.TcpRendezvous._check_refused_ranks
    monkeypatch.setattr(tcp_rendezvous.TcpRendezvous, "_check_refused_ranks", check_refused_ranks)
    monkeypatch.setattr(tcp_rendezvous, "_REFUSED_RANK_TIMEOUT", 0.1)
    run_on_hosts((0, 1, 2), body)


@on_hosts
@pytest.mark.parametrize("start", [by_hand, by_torch])
@pytest.mark.parametrize("allows_plaintext", [0, 1])
def test_one_rank_cannot_turn_encryption_off(start, allows_plaintext, monkeypatch):
    def body(rank):
        if rank == allows_plaintext:
            os.environ["PYCOLL_SECURE"] = "0"
        with pytest.raises((pycoll.TransportError, pycoll.MismatchError), match="PYCOLL_SECURE"):
            start()

    prepare(start)
    monkeypatch.setattr(tcp_rendezvous, "_REFUSED_RANK_TIMEOUT", 0.1)
    run_on_hosts((0, 1), body)


@on_hosts
@pytest.mark.parametrize("places", [(0, 0, 1), (0, 1, 2), (0, 1, 0)], ids=["one machine", "far", "near"])
def test_a_rank_joins_with_the_address_alone_and_gets_the_state_encrypted(places, tmp_path):
    pytest.importorskip("torch")
    from support.growing_training import Program

    def body(rank):
        capture, os.environ["WORLD_SIZE"] = Capture(), "2"
        if rank == 2:
            until(address.exists)
            os.environ["PYCOLL_JOIN"] = address.read_text()
            if places[0] == places[1]:  # The address has the key.
                use_own_home("newcomer")
        comm = pycoll.init(DEADLINE, wait=False)
        if rank == 0:
            address.with_suffix(".new").write_text(comm.join_address)
            address.with_suffix(".new").rename(address)
        program = Program(comm, pycoll.DistributedOptimizer, width=8)
        program.train(3, more=1)
        seen = capture.stop()
        assert seen and b"statistics" not in seen  # The state names this buffer.

    address = tmp_path / "address"
    run_on_hosts(places, body)


@on_hosts
@pytest.mark.parametrize("plaintext", [False, True])
def test_a_restarted_rank_finds_its_job_with_the_users_key(plaintext, tmp_path):
    def body(rank):
        os.environ.update({"PYCOLL_SECURE": "0"} if plaintext else {}, WORLD_SIZE="3", RANK=str(min(rank, 2)))
        os.environ["XDG_CACHE_HOME"] = str(tmp_path / str(rank))
        if rank == 3:
            until(is_lost.exists)
        comm = pycoll.init(DEADLINE, on_failure="continue")
        if rank < 3:
            comm.grow()
        if rank == 2:
            os._exit(0)
        while comm.members != [0, 1, 3]:
            comm.grow()
            if comm.size == 2:
                is_lost.touch()
        comm.barrier()

    is_lost = tmp_path / "lost"
    run_on_hosts((0, 1, 2, 2), body)


@on_hosts
def test_top_sees_all_hosts_and_prometheus_needs_no_certificate():
    pytest.importorskip("prometheus_client")
    from urllib.request import ProxyHandler, build_opener

    from pycoll.cli.top import choice
    from pycoll.cli.top.job import running_jobs

    def body(rank):
        os.environ["PYCOLL_METRICS"] = ":9500"
        comm = pycoll.init(DEADLINE)
        address = comm.allgather_object(comm.join_address)[1]
        if rank == 0:
            capture = Capture()
            until(running_jobs)
            choice._certified = None  # It would import cryptography, and call in vain.
            for job in running_jobs()[0], choice.choose(Namespace(at=address, command="top")):
                with closing(job):
                    until(lambda job=job: sorted(job.poll()) == [0, 1])
            assert b"barrier" not in capture.stop()
            with build_opener(ProxyHandler({})).open(
                f"http://{Hosts.address(1)}:9500/metrics", timeout=DEADLINE
            ) as page:
                assert b"pycoll_" in page.read()
        comm.barrier()

    run_on_hosts((0, 1), body)


# ---- Launchers


@on_hosts
def test_pycoll_run_hands_out_the_key(key_file):
    with Hosts(2) as hosts:
        line = [*RUN, "--ssh", LAUNCHER, "--hosts", ",".join(hosts.names), CAPTURED]
        result = hosts.run(hosts.on(0, line), 2 * DEADLINE)
    assert "over tcp, readable: []" in result.stdout and not key_file.exists(), result


@on_hosts
@pytest.mark.slow
def test_torchrun():
    pytest.importorskip("torch")

    def body(rank):
        line = [*TORCHRUN, "--nnodes", "2", "--node-rank", str(rank), "--master-addr", os.environ["MASTER_ADDR"]]
        done = subprocess.run([*line, CAPTURED], capture_output=True, text=True, timeout=2 * DEADLINE, check=False)
        assert done.returncode == 0 and (rank or "over tcp, readable: []" in done.stdout), done

    run_on_hosts((0, 1), body)


@on_hosts
@pytest.mark.mpi
@pytest.mark.sweep
@pytest.mark.skipif(not available("mpi"), reason="no mpirun here")
@pytest.mark.parametrize(
    ("setting", "outcome"),
    [
        ("PYCOLL_TRANSPORT=auto", "over mpi, readable: ['array', 'object']"),
        ("XDG_CONFIG_HOME=/dev/shm", "over mpi, readable: ['array',"),  # Each host has its own.
        ("PYCOLL_TRANSPORT=tcp", "over tcp, readable: []"),
        ("PYCOLL_RUN_NO_MPI=1", "over tcp, readable: []"),
    ],
)
def test_mpirun_chooses_mpi_and_gets_one_line(setting, outcome):
    with Hosts(2) as hosts:
        line = hosts.ranks(Path(sys.prefix), 1, ["env", setting, sys.executable, CAPTURED])
        result = hosts.run(line, 2 * DEADLINE)
    assert outcome in result.stdout, result
    assert result.stderr.count("MPI carries data between machines without encryption") == ("over mpi" in outcome)


ONE_MACHINE = """
import sys, torch.distributed as dist, pycoll, pycoll.torch
rank, path = int(sys.argv[1]), sys.argv[2]
dist.init_process_group("pycoll", f"file://{path}", rank=rank, world_size=2)
comm = pycoll.init()
key = comm.join_address.rpartition("@")[0]
assert key and set(comm.allgather_object(key)) == {key} and "cryptography" not in sys.modules
assert key.encode() not in open(path, "rb").read()
comm.barrier()
"""


@pytest.mark.slow
def test_one_machine_keeps_its_key_out_of_the_store_and_needs_no_file(tmp_path, key_file):
    pytest.importorskip("torch")
    lines = [[sys.executable, "-c", ONE_MACHINE, str(rank), str(tmp_path / "store")] for rank in range(2)]
    with ThreadPoolExecutor(2) as pool:
        for done in pool.map(lambda line: run_command(line, 2 * DEADLINE), lines):
            assert done.returncode == 0, done
    assert not key_file.exists()
