"""`pycoll run` gives the same exit codes, signals, input, arguments and variables under each of its launchers.

The ways with hosts put two of the four ranks on a test host that has its own temporary folder. `make test` runs the
ways with MPI under both Open MPI and MPICH.
"""

import functools
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from support.commands import PYCOLL
from support.launch import available, check_command
from support.namespaces import LAUNCHER, Hosts, missing
from support.waiting import DEADLINE, is_stopped, until

from pycoll.cli.run.launch import RANK_SCRIPT
from pycoll.runtime.control.sockets import free_port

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


@contextmanager
def holding(kind, data):
    """A descriptor from which `data` can be read."""
    if kind == "file":
        Path("input").write_bytes(b"skipped" + data)
        ours = os.open("input", os.O_RDONLY)
        os.read(ours, len("skipped"))
    else:
        ours, theirs = os.pipe() if kind == "pipe" else (end.detach() for end in socket.socketpair())
        os.write(theirs, data)
        os.close(theirs)
    with open(ours, "rb", buffering=0) as file:
        yield file


@pytest.mark.parametrize(
    ("kind", "wanted", "first"),
    [
        ("pipe", 40_001, 1),
        ("file", 0, 0),
        ("file", 5, 1),
        ("socket", 4096, 0),
        ("pipe", 0, 0),
    ],
)
def test_input_that_rank_0_has_not_read_stays_for_the_next_command(command, kind, wanted, first):
    data = os.urandom(60_000)
    body = f"got = b''\nwhile rank == 0 and len(got) < {wanted}: got += os.read(0, {wanted} - len(got))\n"
    with holding(kind, data) as file:
        done = run(command(body + "time.sleep(0.2)\nnote('read', got.hex())", first=first), stdin=file)
        # Open MPI and its child both set the child's process group, and mpirun warns if the child has run ssh first.
        errors = [line for line in done.stderr.splitlines() if b"plm:ssh: Warning: setpgid(" not in line]
        assert done.returncode == 0 and not errors, done
        assert bytes.fromhex(notes("read")[0]) == data[:wanted] and file.readall() == data[wanted:]


WORDS = ["--", "--t", "0.07", "--h", "-n", "3", ":", "", "a b", "'\"$x\\", "--bind-to", "a", "--runtime-options", "-x"]
WORDS += ["--mca", "a", "b", "-genv", "--help", "--version", "--", "--=", "pycoll-argument=", "two\nlines", "é*", "~"]


def test_arguments_after_a_separator_arrive_untouched(command):
    done = run([*command("import json\nnote('words', json.dumps(sys.argv[1:]))"), "--", *WORDS])
    assert done.returncode == 0, done
    assert list(map(json.loads, notes("words"))) == [WORDS] * RANKS


CHILDREN = """
silent = dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
starts = [{"start_new_session": True}, {"close_fds": False}, silent]
children = [subprocess.Popen(["sh", "-c", "trap '' HUP INT; exec sleep 600"], **each) for each in starts]
note("children", " ".join(str(child.pid) for child in children))
note("hidden", str(subprocess.Popen(["/bin/sleep", "600"], env={}).pid))
print("last words", end="")
"""


def is_running(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().endswith(b"sleep\x00600\0")
    return False


@pytest.mark.parametrize("code", [0, 3])
def test_the_job_ends_with_its_ranks_and_so_do_their_children(command, code):
    """A child with an environment of its own cannot be found, but holds nothing up either."""
    try:
        done = run(command(CHILDREN + f"sys.exit({code} * (rank == 3))"))
        assert done.returncode == code and done.stdout.count(b"last words") == RANKS, done
        until(lambda: not any(map(is_running, " ".join(notes("children")).split())))
    finally:
        for pid in filter(is_running, " ".join(notes("hidden") + notes("children")).split()):
            os.kill(int(pid), signal.SIGKILL)


def test_a_child_serves_the_other_ranks_of_its_host_after_its_own_has_ended(command):
    server = "while [ ! -e asked ]; do echo serving; sleep 0.05; done; echo served; touch answered"
    body = f"""
if rank == 2:
    subprocess.Popen(["sh", "-c", {server!r}])
    note("ending")
while rank == 3 and not os.path.exists("answered"):
    time.sleep(0.5)
    if os.path.exists("ending2"):
        time.sleep(0.5)
        open("asked", "w").close()
"""
    done = run(command(body))
    assert done.returncode == 0 and b"served" in done.stdout, done


@pytest.mark.parametrize("then", [signal.SIGCONT, signal.SIGKILL], ids=["fg", "kill -9"])
def test_ctrl_z_stops_the_ranks_of_this_machine(command, then):
    body = """
child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
note("pids", f"{os.getpid()} {child.pid}")
print("started")
while not os.path.exists("end"):
    time.sleep(0.02)
"""
    line = command(body)
    # As a shell starts it. Linux would not stop a process group that has no parent in its session.
    with started(line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, preexec_fn=os.setpgrp) as job, job.stdout:
        pids = " ".join(notes("pids")[: 2 if "--hosts" in line else RANKS]).split()
        assert job.stdout.readline()  # Output comes only once the handlers are in place.
        for signal_after in (signal.SIGCONT, then):
            job.send_signal(signal.SIGTSTP)
            until(lambda: all(map(is_stopped, [job.pid, *pids])))
            job.send_signal(signal_after)
            until(lambda: not any(map(is_stopped, [job.pid, *pids])))
        Path("end").touch()
        assert job.wait(DEADLINE) == (0 if then == signal.SIGCONT else -signal.SIGKILL)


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


# These configure torchrun's own agent or NCCL, and say nothing about a rank's place.
OF_THE_AGENT = {"TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_SIGNALS_TO_HANDLE"}
OF_THE_AGENT |= {"TORCH_NCCL_ASYNC_ERROR_HANDLING"}
DUMP = "import json\nnote('env', json.dumps(dict(os.environ)))"


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory):
    """For a number of nodes, the variables that torchrun gives to each rank."""

    @functools.cache
    def variables(nodes):
        folder = tmp_path_factory.mktemp("torchrun")
        (folder / "rank.py").write_text(PRELUDE + DUMP)
        line = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            f"--nnodes={nodes}",
            f"--nproc-per-node={RANKS // nodes}",
        ]
        line += ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        with ThreadPoolExecutor() as pool:
            start = functools.partial(check_command, timeout=2 * DEADLINE, cwd=folder)
            list(pool.map(start, [[*line, f"--node-rank={node}", "rank.py"] for node in range(nodes)]))
        found = [json.loads((folder / f"env{rank}").read_text()) for rank in range(RANKS)]
        return [{name: env[name] for name in env.keys() - os.environ.keys() - OF_THE_AGENT} for env in found]

    return variables


@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_a_rank_has_the_place_that_torchrun_gives_it(command, under_torchrun):
    line = command(DUMP)
    wanted = under_torchrun(2 if "--hosts" in line else 1)
    done = run(line)
    assert done.returncode == 0 and "GROUP_RANK" in wanted[0], done
    for ours, theirs in zip(map(json.loads, notes("env")), wanted, strict=True):
        differing = {name for name in theirs if ours[name] != theirs[name]}
        assert differing <= {"MASTER_ADDR", "MASTER_PORT"}


@pytest.mark.parametrize(
    ("slots", "sizes", "nodes"),
    [("3,1", "3331", "0001"), ("1,2,4", "1221", "0112"), ("2,1", "44144", "00100"), ("", "2222", "0011")],
    ids=["unequal", "a host is not filled", "MPICH goes round", "mpirun's own hosts"],
)
def test_the_host_of_a_rank_under_mpirun(slots, sizes, nodes, tmp_path):
    """sizes, nodes: have a digit for each rank."""
    for rank, (size, node) in enumerate(zip(sizes, nodes, strict=True)):
        env = {"PMI_RANK": rank, "PMI_SIZE": len(sizes), "MPI_LOCALNRANKS": size, "PYCOLL_RUN_DIR": tmp_path}
        line = ["env", *(f"{name}={value}" for name, value in env.items()), "sh", RANK_SCRIPT]
        line += [*[f"--slots={slots}"] * bool(slots), "printenv", "GROUP_RANK", "GROUP_WORLD_SIZE"]
        assert check_command(line).stdout.split() == [node, str(len(set(nodes)))]


def test_a_host_without_python_gets_the_input_and_says_that_it_reads_ahead(tmp_path):
    line = ["env", f"PYCOLL_RUN_DIR={tmp_path}", "sh", RANK_SCRIPT, "--python=/missing", "--input=chunks", "cat"]
    with started(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as job:
        for count, chunk in enumerate([b"aGk=", b""], 1):
            said = b""
            while f"input {count};".encode() not in said:
                said += until(job.stderr.readline)
            assert (b"read ahead" in said) == (count == 1)
            job.stdin.write(b"input " + chunk + b"\n")
            job.stdin.flush()
        assert job.communicate(timeout=DEADLINE)[0] == b"hi" and job.returncode == 0


def test_variables(command, monkeypatch):
    odd = "a b;c,d='e' \"f\" $g:\\"
    monkeypatch.setenv("NCCL_DEBUG", odd)
    monkeypatch.setenv("DATA", odd)
    line = command(DUMP, "--env", "DATA", "--env", f"GIVEN={odd}")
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
