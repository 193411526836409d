"""`pycoll run` gives the same exit codes, signals, standard input and variables under each of its launchers.

The ways with hosts put two of the four ranks on a test host that has its own temporary folder. `make test` runs the
ways with MPI under both Open MPI and MPICH.
"""

import json
import os
import select
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.commands import PYCOLL
from support.launch import available
from support.namespaces import LAUNCHER, Hosts, missing
from support.waiting import DEADLINE, until

BY_MPI = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun")]
ON_HOSTS = [pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")]
WAYS = {"env": [], "mpi": BY_MPI, "ssh hosts": ON_HOSTS, "mpi hosts": BY_MPI + ON_HOSTS}
RANKS = 4
PRELUDE = """
import os, signal, subprocess, sys, time
rank = int(os.environ["RANK"])
def note(name, text=""):
    open(f"{name}.draft{rank}", "w").write(text)
    os.rename(f"{name}.draft{rank}", f"{name}{rank}")
"""

pytestmark = pytest.mark.cold


@pytest.fixture(scope="module")
def hosts():
    with Hosts(2) as made:
        yield made


@pytest.fixture(params=[pytest.param(way, marks=marks) for way, marks in WAYS.items()])
def command(request, tmp_path, monkeypatch):
    """The command line for a program. `first`: the test host that gets rank 0; the launcher runs on host 0."""
    monkeypatch.chdir(tmp_path)
    launcher, _, on_hosts = request.param.partition(" ")

    def line(body, *options, first=0):
        Path("rank.py").write_text(PRELUDE + body)
        words = [*PYCOLL, "run", "-q", "--bind", "none", "--launcher", launcher.replace("ssh", "env"), "-n", str(RANKS)]
        if not on_hosts:
            return [*words, *options, "rank.py"]
        hosts = request.getfixturevalue("hosts")
        names = ["localhost" if launcher == "ssh" else hosts.names[0], hosts.names[1]]
        words += ["--hosts", f"{names[first]}:2,{names[1 - first]}:2", *["--ssh", LAUNCHER] * (launcher == "ssh")]
        agents = [f"PRTE_MCA_plm_ssh_agent={LAUNCHER}", f"HYDRA_LAUNCHER_EXEC={LAUNCHER}", "HYDRA_LAUNCHER=ssh"]
        return hosts.on(0, ["env", *agents, *words, *options, "rank.py"])

    return line


def run(line, **options):
    options = options or {"stdin": subprocess.DEVNULL}
    return subprocess.run(line, capture_output=True, timeout=2 * DEADLINE, **options)


@contextmanager
def started(line, **options):
    job = subprocess.Popen(line, **options)
    try:
        yield job
    finally:
        job.terminate()
        job.wait(DEADLINE)


def notes(name):
    files = [Path(f"{name}{rank}") for rank in range(RANKS)]
    until(lambda: all(map(Path.exists, files)))
    return [file.read_text() for file in files]


def test_a_failure_after_the_last_collective_fails_the_job(command):
    done = run(command("import pycoll\npycoll.init().barrier()\nassert rank < 3, 'the disk is ' + 'full'"))
    assert done.returncode == 1 and b"the disk is full" in done.stdout + done.stderr, done
    assert b"rank 3" in done.stdout + done.stderr and b"\x1e" not in done.stdout + done.stderr, done


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("sys.stderr.write('x' * 20_000)", 0),
        ("sys.exit(7)", 7),
        pytest.param("os.kill(os.getpid(), signal.SIGKILL)", 128 + signal.SIGKILL, marks=pytest.mark.slow),
        # The others would sleep for longer than the test waits.
        pytest.param("sys.exit(7)\ntime.sleep(3600)", 7, marks=pytest.mark.slow),
    ],
    ids=["well", "code", "signal", "others go on"],
)
def test_exit_code(command, ending, code):
    done = run(command(f"if rank == 3: {ending}", "--grace", "1"))
    assert done.returncode == code and b"\x1e" not in done.stdout + done.stderr, done


@pytest.mark.slow
def test_ranks_that_skip_their_exit_handlers_end_well(command):
    done = run(command("import pycoll\ncomm = pycoll.init()\ncomm.barrier()\ncomm.close()\nos._exit(0)"))
    assert done.returncode == 0, done


@pytest.mark.slow
def test_a_rank_whose_parent_is_killed_fails_the_job(command):
    """No exit code is reported then. On one machine without MPI, the parent is the launcher itself."""
    done = run(command("if rank == 3: os.kill(os.getppid(), signal.SIGKILL)", "--grace", "1"))
    assert done.returncode != 0, done


SIGNALLED = """
worker = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
got = []
def handle(number, _):
    got.append(number)
    if number != signal.SIGUSR2:
        time.sleep(2)  # mpirun would not wait so long.
    worker.stdin.write(b"x")
    note(f"got{number}.", f"{got} {worker.stdout.read(1)}")
    if number != signal.SIGUSR2:
        sys.exit(0)
for number in (signal.SIGUSR2, signal.SIGINT, signal.SIGTERM):
    signal.signal(number, handle)
note("ready")
time.sleep(3600)
"""


@pytest.mark.parametrize("ending", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.slow)], ids=str)
def test_each_rank_gets_each_signal_once_and_time_to_handle_it(command, ending):
    with started(command(SIGNALLED, "--grace", "60"), stdin=subprocess.DEVNULL) as job:
        notes("ready")
        sent = []
        for number in (signal.SIGUSR2, ending):
            job.send_signal(number)
            sent.append(int(number))
            assert notes(f"got{sent[-1]}.") == [f"{sent} b'x'"] * RANKS
        assert job.wait(DEADLINE) == 128 + ending


@pytest.mark.parametrize("first", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_rank_0_alone_reads_a_pipe(command, first):
    data = os.urandom(300_000)
    done = run(command("time.sleep(0.5)\nnote('read', sys.stdin.buffer.read().hex())", first=first), input=data)
    assert done.returncode == 0, done
    assert [each and bytes.fromhex(each) == data for each in notes("read")] == [True, "", "", ""]


@pytest.mark.slow
def test_input_that_nobody_reads_holds_nothing_up(command):
    with started(["yes"], stdout=subprocess.PIPE) as endless, endless.stdout:
        done = run(command("time.sleep(1)"), stdin=endless.stdout)
    assert done.returncode == 0, done


def test_a_breakpoint_on_another_local_rank(command):
    ours, theirs = os.openpty()
    body = "if rank == 1:\n    breakpoint()\n    note('went on')"
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    with open(ours, "r+b", buffering=0) as terminal, open(theirs, "rb"), started(command(body), **streams) as job:
        seen, deadline = b"", time.monotonic() + DEADLINE
        for wanted, answer in ((b"(Pdb)", b"p 1111 * 7\n"), (b"7777", b"c\n")):
            while wanted not in seen:
                assert select.select([terminal], [], [], max(0, deadline - time.monotonic()))[0], seen
                seen += terminal.read(1 << 16)
            terminal.write(answer)
        assert job.wait(DEADLINE) == 0 and Path("went on1").exists()


def test_variables(command, monkeypatch):
    odd = "a b;c,d='e' \"f\" $g:\\"
    monkeypatch.setenv("NCCL_DEBUG", odd)
    monkeypatch.setenv("DATA", odd)
    line = command("import json\nnote('env', json.dumps(dict(os.environ)))", "--env", "DATA", "--env", f"GIVEN={odd}")
    done = run(line)
    assert done.returncode == 0, done
    found = list(map(json.loads, notes("env")))
    here = 2 if "--hosts" in line else RANKS
    for rank, env in enumerate(found):
        numbers = {"RANK": rank, "WORLD_SIZE": RANKS, "LOCAL_RANK": rank % here, "LOCAL_WORLD_SIZE": here}
        assert {name: int(env[name]) for name in numbers} == numbers
        assert [env[name] for name in ("NCCL_DEBUG", "DATA", "GIVEN", "PYTHONUNBUFFERED")] == [odd, odd, odd, "1"]
        assert (env["MASTER_ADDR"] == "127.0.0.1") == (here == RANKS)
    assert len({(env["MASTER_ADDR"], env["MASTER_PORT"]) for env in found}) == 1


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_hosts_share_no_temporary_folder(hosts):
    make = [sys.executable, "-c", "import tempfile; print(tempfile.mkdtemp())"]
    folder = run(hosts.on(0, make)).stdout.decode().strip()
    assert [run(hosts.on(host, ["test", "-d", folder])).returncode for host in (0, 1)] == [0, 1]
