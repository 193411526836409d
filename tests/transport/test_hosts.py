"""Ranks on several hosts: network namespaces, made for the test and gone after it (tools/hosts)."""

import re
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.launch import available, check_command, mpi_kind
from support.namespaces import LAUNCHER, Hosts, missing
from support.waiting import until

from pycoll.runtime.environment.tuning import load_rules, rules_over

ROOT = Path(__file__).parents[2]
HERE = Path(__file__).parent
WORKER = str(HERE / "hosts_sum.py")
DEADLINE = 90.0

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made"),
    pytest.mark.usefixtures("uncompressed"),
]
by_mpi = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun here")]


def by_ssh(hosts, per_host, *command, grace="30", heartbeat=30):
    """The command line of `pycoll run --hosts`, with another program in place of ssh."""
    where = ",".join(f"{name}:{per_host}" for name in hosts.names)
    run = [sys.executable, "-m", "pycoll.cli", "run", "--ssh", LAUNCHER, "--hosts", where, "--grace", grace]
    return hosts.on(0, [*run, "--env", f"PYCOLL_HEARTBEAT={heartbeat}", *command])


@pytest.mark.slow
@pytest.mark.parametrize("per_host", [1, 2])
def test_without_mpi(per_host):
    with Hosts(2, "1gbit") as hosts:
        result = hosts.run(by_ssh(hosts, per_host, WORKER, "2", str(per_host)), DEADLINE)
    assert result.returncode == 0 and result.stdout.split() == ["[0]", "ok"], result


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "words"),
    [
        ("leaves", "left"),
        ("dies", "exited or was killed"),
        pytest.param("stops", "has not answered", marks=pytest.mark.cold),  # The launcher is to see that it is stopped.
        ("is cut off", "has not answered"),
    ],
)
def test_a_rank_that_is_lost_over_tcp(end, words):
    """The others know, whoever waits for it; only a silent one is given the heartbeat's time."""
    silent = words == "has not answered"
    options = {"grace": "1" if end == "stops" else "30", "heartbeat": 1 if silent else 3600}
    with Hosts(4, "1gbit") as hosts:
        worker = str(HERE / "hosts_lost_tcp.py")
        result = hosts.run(by_ssh(hosts, 1, worker, end, **options), DEADLINE)
    assert result.returncode is not None, result
    raised = re.findall(r"rank \d raised (\w+) after (-?[\d.]+) s: (.*)", result.stdout)
    assert len(raised) == 3 and {kind for kind, _, _ in raised} == {"PeerFailed"}, result
    assert all("rank 2 on host" in sentence and words in sentence for _, _, sentence in raised), result
    assert not silent or all(float(seconds) > 0.4 for _, seconds, _ in raised), result


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi") or mpi_kind() != "openmpi", reason="needs Open MPI")
def test_a_sender_over_mpi_raises_if_its_receiver_dies_in_a_long_transfer():
    """With its default flags, Open MPI 5.0 deadlocks within the sender's call."""
    with Hosts(2, "1gbit") as hosts:
        run = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "mpi", "--hosts", ",".join(hosts.names)]
        run += ["--env", "OMPI_MCA_btl_tcp_if_include=eth0", str(HERE / "receiver_dies.py")]
        result = hosts.run(hosts.on(0, ["env", f"PRTE_MCA_plm_ssh_agent={LAUNCHER}", *run]), DEADLINE)
    assert re.search(r"raised: broadcast .* rank 1 on host", result.stdout), result


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("how", "fates"),
    [
        (["cut"], ["0 goes on with [0, 1]", "1 goes on with [0, 1]", "2 stops"]),
        (["cut", "3"], ["0 stops", "1 stops", "2 goes on with [2]"]),
        (["healed"], ["0 goes on with [0, 1]", "1 goes on with [0, 1]", "2 stops"]),
        (["paused"], ["0 goes on with [0, 1]", "1 goes on with [0, 1]", "2 stops"]),
    ],
    ids=["the majority", "a witness", "healed", "who comes back late"],
)
def test_one_side_of_a_partition_goes_on(how, fates, tmp_path):
    with Hosts(3) as hosts:
        program = [str(HERE / "hosts_apart.py"), str(tmp_path), *how]
        result = hosts.run(by_ssh(hosts, 1, *program, heartbeat=1), DEADLINE)
    assert sorted(re.findall(r"^\[\d\] (\d .*)", result.stdout, re.MULTILINE)) == fates, result


@pytest.mark.slow
@pytest.mark.cold  # A rank kills its parent.
def test_hosts_may_be_lost():
    """One rank is started again on its host; then a host goes altogether, and the others end well."""
    program = """
import os, signal, sys, time, numpy as np, pycoll
comm = pycoll.init(timeout=20, on_failure="continue")
me = comm.members[comm.rank]
while 6 not in comm.members:  # who is started in the stead of rank 3
    comm.allreduce(np.ones(1000))
    if me == 3 and comm.generation == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    comm.grow()
    time.sleep(0.01)
pids = comm.allgather(np.array([os.getpid()])).tolist()
for _ in range(50):
    if me == 0:  # the machine goes, and all that ran there: who started the ranks first, as it would start others
        for pid in (os.getppid(), pids[comm.members.index(1)], os.getpid()):
            os.kill(pid, signal.SIGKILL)
    comm.allreduce(np.ones(1000))
    time.sleep(0.02)
print(comm.members, flush=True)"""
    with Hosts(3) as hosts:
        command = by_ssh(hosts, 2, "--elastic", "3:6", sys.executable, "-c", program)
        result = hosts.run(command, DEADLINE)
    assert result.returncode == 0 and result.stdout.count("[2, 4, 5, 6]") == 4, result
    assert f"host {hosts.names[0]} is lost; continuing with 4 ranks on the other hosts" in result.stderr, result


@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="a line that loses packets needs /dev/net/tun")
def test_a_long_and_lossy_line():
    program = """
import numpy as np, pycoll
comm = pycoll.init()
for count in (1, 20_000, 500_000, 1_500_000):
    x = np.arange(count, dtype=np.float32) % 97 + comm.rank
    assert np.array_equal(comm.allreduce(x), comm.size * (np.arange(count) % 97) + 3), count
print("right")"""
    with Hosts(3, "100mbit", "10ms", "1%") as hosts:
        result = hosts.run(by_ssh(hosts, 1, sys.executable, "-c", program), DEADLINE)
    assert sorted(result.stdout.splitlines()) == ["[0] right", "[1] right", "[2] right"], result


def test_routes_choose_the_congestion_control():
    """Also one that the machine does not allow to everybody, and against a program's own choice."""
    if "cubic" not in Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text():
        pytest.skip("this kernel has no cubic")
    program = """
import contextlib, socket
with socket.socket() as connection:
    connection.setblocking(False)
    connection.connect_ex(("10.231.0.2", 7000))
    with contextlib.suppress(PermissionError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    print(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(bytes(1)).decode())"""
    with Hosts(2) as hosts:
        hosts.force_congestion("cubic")
        result = hosts.run(hosts.on(0, [sys.executable, "-c", program]), DEADLINE)
    assert result.stdout.split() == ["cubic"], result


@pytest.mark.slow
def test_a_far_peer_gets_more_connections_if_the_route_forbids_bbr():
    if "cubic" not in Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text():
        pytest.skip("this kernel has no cubic")
    program = """
import subprocess, numpy as np, pycoll
comm = pycoll.init()
for _ in range(6):
    comm.allreduce(np.random.default_rng(comm.rank).standard_normal(1 << 20, np.float32))
lines = subprocess.run(["ss", "-tinH"], capture_output=True, text=True).stdout.split()
print(sum(word.startswith("bytes_sent:") and int(word[11:]) > 1 << 18 for word in lines))
comm.barrier()"""
    with Hosts(2, "100mbit", "25ms") as hosts:
        hosts.force_congestion("cubic")
        result = hosts.run(by_ssh(hosts, 1, sys.executable, "-c", program), DEADLINE)
    counts = [int(line.split()[1]) for line in result.stdout.splitlines()]
    assert len(counts) == 2 and min(counts) > 4, result  # BBR would have two.


def test_an_interface_that_one_rank_lacks():
    with Hosts(2) as hosts:
        program = (
            "import os, socket, pycoll\nif socket.gethostname()[-1] == '1': os.environ['PYCOLL_INTERFACE'] = 'ib7'\n"
        )
        program += "try: pycoll.init(timeout=20)\nexcept pycoll.InvalidArgument as error: print(error)"
        result = hosts.run(by_ssh(hosts, 1, sys.executable, "-c", program), DEADLINE)
    sentence = "init: no network interface ib7 is up, wanted one of eth0, lo (on rank 1)"
    assert sorted(result.stdout.splitlines()) == [f"[0] {sentence}", f"[1] {sentence}"], result


def test_two_interfaces_at_the_same_time():
    """Both carry data; and when one breaks, the other carries on."""
    program = """
import subprocess
import numpy as np, pycoll
comm = pycoll.init()
def add():
    assert (comm.allreduce(np.ones(1 << 20, np.float32)) == 2).all()
for _ in range(3):
    add()
if comm.rank == 0:
    print(open("/proc/net/dev").read())
    subprocess.run(["ip", "link", "set", "eth1", "down"], check=True)
add()"""
    with Hosts(2, "100mbit,100mbit") as hosts:
        run = hosts.run(by_ssh(hosts, 1, sys.executable, "-c", program), DEADLINE, {"PYCOLL_INTERFACES": "eth0,eth1"})
    received = [int(count) for count in re.findall(r"eth[01]: *(\d+)", run.stdout)]
    assert run.returncode == 0 and len(received) == 2 and min(received) > 500_000, run


def test_tuned_over_tcp(tmp_path):
    table = tmp_path / "tuned.json"
    small = ["--collectives", "allreduce", "--least", "65536", "--most", "65536", "--seconds", "0.02"]
    tune = [sys.executable, "-m", "pycoll.cli", "tune", "--output", str(table), *small]
    with Hosts(2) as hosts:
        result = hosts.run(by_ssh(hosts, 1, *tune), DEADLINE)
    assert result.returncode == 0, result
    (rule,) = load_rules(table)
    assert rule[:4] == ("allreduce", "tcp", 2, 65536)
    assert rules_over("mpi", [rule]) == [] and rules_over("tcp", [rule])[0][1] is False


@pytest.mark.slow
def test_torchrun_over_two_hosts():
    """Each host's agent starts its ranks; torch's groups and pycoll.init() run over TCP."""
    pytest.importorskip("torch")
    worker = str(HERE / "hosts_torch.py")
    with Hosts(2) as hosts:
        run = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--nproc-per-node=1"]
        run += ["--rdzv-backend=c10d", f"--rdzv-endpoint={hosts.names[0]}:29400", "--rdzv-id=7", worker]
        both = " & ".join(shlex.join(hosts.on(i, run)) for i in range(2))
        result = hosts.run(["sh", "-c", f"{both}; wait"], DEADLINE)
    assert result.returncode == 0 and sorted(result.stdout.split()) == ["ok-0", "ok-1"], result


@pytest.mark.sweep
@pytest.mark.parametrize("per_host", [pytest.param(n, marks=by_mpi) for n in (1, 3)])
def test_allreduce_between_two_hosts(per_host):
    with Hosts(2, "1gbit") as hosts:
        command = hosts.ranks(Path(sys.prefix), per_host, [sys.executable, WORKER, "2", str(per_host)])
        result = hosts.run(command, DEADLINE)
    assert result.returncode == 0 and result.stdout.split() == ["ok"], result


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("end", "words"),
    [
        pytest.param(*case, marks=by_mpi)
        for case in (("leaves", "left"), ("dies", "exited or was killed"), ("is cut off", "has not answered"))
    ],
)
def test_a_rank_that_is_lost(end, words, tmp_path):
    """The others say so, whoever waits for it."""
    if end == "dies" and mpi_kind() != "openmpi":
        pytest.skip("MPICH ends the job")
    with Hosts(3, "1gbit") as hosts, ThreadPoolExecutor(1) as thread:
        command = [sys.executable, str(HERE / "hosts_lost.py"), end, str(tmp_path)]
        silence = {"PYCOLL_HEARTBEAT": "4" if end == "is cut off" else "3600"}
        job = thread.submit(hosts.run, hosts.ranks(Path(sys.prefix), 1, command, survive=True), DEADLINE, silence)
        if end == "is cut off":
            until(lambda: job.done() or len(list(tmp_path.glob("under way *"))) == 3)
            check_command(hosts.on(2, ["ip", "link", "set", "eth0", "down"]))
            until(lambda: job.done() or all((tmp_path / f"raised {rank}").exists() for rank in (0, 1)))
            hosts.run(["true"], 30)  # This ends all on the hosts, where Open MPI's daemons wait for the lost one.
        result = job.result()
    raised = [file.read_text().split(": ", 1) for file in tmp_path.glob("raised [01]")]
    assert len(raised) == 2 and {kind for kind, _ in raised} == {"PeerFailed"}, result
    assert all("rank 2 on host" in sentence and words in sentence for _, sentence in raised), result


def test_hosts_leave_nothing_behind():
    with Hosts(1) as hosts:
        sleeper = subprocess.Popen(hosts.on(0, ["sleep", "600"]))
        assert hosts.run(hosts.on(0, ["hostname"]), 30).stdout.strip() == hosts.names[0]
        hosts.run(hosts.on(0, ["true"]), 30)
        assert sleeper.wait(10) != 0  # ended with the run
    assert hosts.group not in listed()


def test_hosts_that_are_half_made_go_as_well():
    script = "import signal, sys; signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))\n"
    script += "from hosts import Hosts; Hosts(40).__enter__()"
    process = subprocess.Popen([sys.executable, "-c", script], cwd=ROOT / "tools" / "hosts", stderr=subprocess.DEVNULL)
    deadline = time.monotonic() + 30
    while f"pc{process.pid}h3" not in listed():
        assert process.poll() is None and time.monotonic() < deadline
    process.terminate()
    assert process.wait(60) == 1
    assert f"pc{process.pid}h" not in listed()


def listed() -> str:
    return check_command(["ip", "netns", "list"]).stdout
