"""`pycoll run` does a job no harm: its signals, its output and logs, and the variables that ranks get."""

import errno
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.commands import PYCOLL, run
from support.launch import available
from support.waiting import DEADLINE, NEVER, until

import pycoll
import pycoll.cli
from pycoll.cli.run import history, launch, lines, outputs
from pycoll.cli.run.mpirun import Mpi
from pycoll.runtime.environment import launcher

BY_MPI = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun")]
WAYS = {
    "env": ["-n", "2", "--launcher", "env"],
    "ssh": ["--ssh", "sh ssh.sh", "--hosts", "127.0.0.2,127.0.0.3"],
    "mpi": ["-n", "2", "--launcher", "mpi"],
    "mpi-hosts": ["-n", "2", "--launcher", "mpi", "--hosts", "localhost:2"],
}
SSH = 'shift\nexec env -i PATH=/usr/bin:/bin:/of/this/host sh -c "$*"\n'  # As ssh, it passes no variables on.
PRELUDE = """
import os, signal, subprocess, sys, time
rank = os.environ["RANK"]
def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)
"""


def ways(*names):
    return pytest.mark.parametrize("way", [pytest.param(name, marks=BY_MPI * ("mpi" in name)) for name in names])


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("ssh.sh").write_text(SSH)


def program(body):
    Path("rank.py").write_text(PRELUDE + body)
    return "rank.py"


@contextmanager
def started(*words, before=()):
    """A job whose output goes to the file `said`."""
    with Path("said").open("wb") as file:
        line = [*before, *PYCOLL, "run", "-q", *words]
        job = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    try:
        yield job
    finally:
        Path("go").touch()
        job.terminate()
        job.wait(DEADLINE)


def said():
    return Path("said").read_bytes().decode()


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


# ---- Signals

WITH_A_WORKER = """
worker = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
stray = subprocess.Popen(["sleep", "600"])
def handle(number, _):
    wait_for(f"after{number}")
    worker.stdin.write(b"x")
    os.write(1, f"got {number}, worker says {worker.stdout.read(1)}\\n".encode())
    if number == signal.SIGTERM:
        os._exit(0)
for number in (signal.SIGHUP, signal.SIGUSR2, signal.SIGTERM):
    signal.signal(number, handle)
print("ready", stray.pid)
wait_for("go")
"""


def signal_twice(job):
    until(lambda: said().count("ready") == 2)
    for number in (signal.SIGUSR2, signal.SIGTERM):
        job.send_signal(number)
        Path(f"after{number}").touch()
        until(lambda number=number: said().count(f"got {number}, worker says b'x'") == 2)
    assert job.wait(DEADLINE) == 128 + signal.SIGTERM
    assert not [pid for pid in re.findall(r"ready (\d+)", said()) if is_running(pid)]


@pytest.mark.sweep
@pytest.mark.cold
@ways("env", "ssh", "mpi")
def test_signals_spare_workers_and_nohup_is_honoured(way):
    Path(f"after{signal.SIGHUP}").touch()
    with started(*WAYS[way], "--grace", "60", program(WITH_A_WORKER), before=["nohup"]) as job:
        until(lambda: "ready" in said())
        job.send_signal(signal.SIGHUP)
        signal_twice(job)
    assert f"got {signal.SIGHUP}," not in said()


@pytest.mark.sweep
@pytest.mark.cold
@pytest.mark.parametrize("wrapper", ["shell", "python"])
def test_signals_find_a_rank_inside_a_wrapper(wrapper):
    """Neither wrapper passes signals on, and SIGTERM ends both at once."""
    if wrapper == "shell":
        words = ["sh", "-c", '"$@"; true', "sh", sys.executable, program(WITH_A_WORKER)]
    else:
        rank = program(f"import pycoll\npycoll.init().barrier()\n{WITH_A_WORKER}")
        words = [sys.executable, "-c", "import subprocess, sys; subprocess.run(sys.argv[1:])", sys.executable, rank]
    with started(*WAYS["env"], "--grace", "60", *words) as job:
        signal_twice(job)


@pytest.mark.cold
def test_ranks_may_print_after_the_launcher_is_killed(monkeypatch):
    monkeypatch.setenv("TMPDIR", str(Path.cwd()))
    body = "signal.signal(signal.SIGTERM, lambda *_: (print('.' * 200_000, 'saved'), os._exit(0)))\n"
    with started("-n", "1", "--launcher", "env", program(f"{body}print('ready')\nwait_for('go')")) as job:
        until(lambda: "ready" in said())
        job.kill()
        until(lambda: "saved" in said())


# ---- Output


@pytest.mark.sweep
@pytest.mark.parametrize("tag", [[], ["--tag"]], ids=["plain", "tagged"])
@ways(*WAYS)
def test_bars_move_and_lines_stay_whole(way, tag, monkeypatch):
    """Ranks go on only when both bars have been seen, and each writes half a line before either finishes one."""
    if way == "mpi-hosts" and not tag:
        tag = ["--log-dir", "logs"]
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    body = """
print(f"\\rbar {rank}", end="", file=sys.stderr)
wait_for("go")
print(file=sys.stderr)
print("sum", end="")
open(f"half{rank}", "w").close()
wait_for("half0"), wait_for("half1")
print("", rank)
for _ in range(500):
    print("sum", rank)
"""
    with started(*WAYS[way], *tag, program(body)) as job:
        until(lambda: "bar 0" in said() and "bar 1" in said())
        Path("go").touch()
        assert job.wait(DEADLINE) == 0
    found = said().splitlines()
    prefixes = ["[0] ", "[1] "] if "--tag" in tag or way == "ssh" else ["", ""]
    assert [found.count(f"{prefix}sum {rank}") for rank, prefix in enumerate(prefixes)] == [501, 501]
    # A rank that stalls in the middle of a line is interrupted, and its line is repeated.
    assert [line for line in found if not re.fullmatch(r"(\[(\d)\] )?((bar|sum) ?(?(2)\2|\d)?)?", line)] == []


def test_bars_move_under_launch(monkeypatch):
    class Cell:
        def write(self, text):
            if "\r[0] 1/5" in text:
                Path("go").touch()

        def flush(self):
            raise OSError(errno.ENOSPC, "full")

    def train(_comm):
        os.write(2, b"\r1/5")
        return until(Path("go").exists)

    monkeypatch.setattr(sys, "stdout", Cell())
    assert pycoll.launch(train, 1) == [True]


@contextmanager
def two_sources():
    """Yields a function that writes as source 0 or 1; their lines go to the file `said`."""
    pipes = [os.pipe(), os.pipe()]
    with Path("said").open("wb") as file:
        sink = lines.Sink(lines.File(file.fileno(), "said"))
        sources = [lines.Source(pipe[0], sink, lines.tag_of(rank)) for rank, pipe in enumerate(pipes)]
        threads = [threading.Thread(target=source.copy, daemon=True) for source in sources]
        for thread in threads:
            thread.start()

        def write(rank, text):
            os.write(pipes[rank][1], text)
            until(lambda: sources[rank].last_bytes.endswith(text))

        yield write
        for thread, (ours, theirs) in zip(threads, pipes, strict=True):
            os.close(theirs)
            thread.join(DEADLINE)
            os.close(ours)


@pytest.mark.parametrize(
    ("patience", "begun", "other", "wanted"),
    [
        (NEVER, b"saving", b"step\n", "[0] saving done\n[1] step\n"),
        (NEVER, b"saving", b"loading", "[0] saving done\n[1] loading"),
        (0, b"saving", b"step\n", "[0] saving\n[1] step\n[0] saving done\n"),
        (NEVER, b"\r1/5", b"step\r\n", "\r[0] 1/5\n[1] step\r\n[0] 1/5 done\n"),
        (NEVER, b"\r1/5", b"\r2/5", "\r[0] 1/5\r\r[1] 2/5\n[0] 1/5 done\n"),
    ],
)
def test_an_unfinished_line_is_shown_and_never_mixed(patience, begun, other, wanted, monkeypatch):
    monkeypatch.setattr(lines, "LINE_TIMEOUT", patience)
    with two_sources() as write:
        write(0, begun)
        until(said)
        write(1, other)
        if not wanted.startswith("[0] saving done"):
            until(lambda: "[1]" in said())
        write(0, b" done\n")
    assert said() == wanted


@ways("env", "mpi")
def test_ranks_have_a_terminal_where_the_launcher_has(way):
    ours, theirs = os.openpty()
    line = [*PYCOLL, "run", "-q", *WAYS[way], program("print(os.isatty(1), os.isatty(2))")]
    with open(ours, "rb", buffering=0) as terminal, open(theirs, "wb"):
        subprocess.run(line, stdin=subprocess.DEVNULL, stdout=theirs, stderr=theirs, timeout=DEADLINE, check=True)
        text = b""
        while text.count(b"\n") < 2:
            text += terminal.read(100)
    assert text == b"True True\r\n" * 2


CHATTY = "for step in range(20_000):\n    print('step', step)\nopen(f'finished{rank}', 'w').close()\n"


@pytest.mark.sweep
@ways(*WAYS)
def test_logs_that_cannot_be_written(way):
    Path("logs/rank1.log").mkdir(parents=True)
    Path("logs/rank0.log").symlink_to("/dev/full")
    more = [] if "--hosts" in WAYS[way] else ["--history", "/dev/full"]
    done = run("-q", *WAYS[way], "--log-dir", "logs", *more, program(CHATTY))
    assert done.returncode == 0 and done.stdout.count("step 19999\n") == 2, done.stderr
    warnings = re.findall(r"(rank\d.log|full) cannot be written: .*; the job continues without it", done.stderr)
    assert sorted(warnings) == ["full"] * bool(more) + ["rank0.log", "rank1.log"], done.stderr


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize(
    ("way", "redirection"),
    [("env", ">&- 2>&-"), ("ssh", "2>&1 | true"), pytest.param("mpi", ">/dev/full 2>&1", marks=BY_MPI)],
)
def test_output_that_cannot_be_written(way, redirection):
    line = shlex.join([*PYCOLL, "run", *WAYS[way], program(CHATTY)])
    assert subprocess.run(["bash", "-o", "pipefail", "-c", f"{line} {redirection}"], timeout=DEADLINE).returncode == 0
    assert Path("finished0").exists() and Path("finished1").exists()


def test_a_disk_that_is_full_at_the_start(monkeypatch, capfd):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:  # pytest needs temporary files too.
        patch.setattr(outputs.tempfile, "TemporaryFile", full)
        patch.setattr(outputs.tempfile, "gettempdir", full)
        assert pycoll.cli.main(["run", "-n", "1", "--launcher", "env", "--log-dir", "logs", "echo", "trained"]) == 0
    out, errors = capfd.readouterr()
    assert out == "trained\n" and "--log-dir logs cannot be written: No space left on device" in errors


def test_a_line_that_was_cut_off_hides_no_later_one():
    Path(history.NAME).write_text('{"event": "started"}\n{"event": "ran\n{"event": "ended"}\n')
    assert [event["event"] for event in history.read(Path())] == ["started", "ended"]


# ---- Variables


@pytest.mark.sweep
@ways("ssh", "mpi-hosts")
def test_variables_that_travel(way, monkeypatch):
    travel = {"PYCOLL_PORT": "7000", "NCCL_DEBUG": "a b", "OMP_NUM_THREADS": "13", "DATA": "hunter2"}
    for name, value in (travel | {"PYCOLL_ADDRESS": "10.0.0.1", "PYCOLL_TIMEOUT": "77"}).items():
        monkeypatch.setenv(name, value)
    body = "import json; open(f'env{rank}', 'w').write(json.dumps(dict(os.environ)))"
    done = run("-v", *WAYS[way], "--env", "DATA", "--env", "PYCOLL_TIMEOUT", "--timeout", "5", program(body))
    assert done.returncode == 0 and "rank.py" in done.stderr and "hunter2" not in done.stderr, done
    env = json.loads(Path("env1").read_text())
    assert env.items() >= (travel | {"PYCOLL_TIMEOUT": "5"}).items() and "PYCOLL_ADDRESS" not in env
    if way == "ssh":
        assert env["PATH"].startswith(os.environ["PATH"].split(":")[0]) and env["PATH"].endswith(":/of/this/host")


def test_ranks_are_not_taken_for_those_of_an_outer_launcher(monkeypatch):
    for name, value in {"PMI_RANK": "0", "PMI_SIZE": "2", "TORCHELASTIC_USE_AGENT_STORE": "True"}.items():
        monkeypatch.setenv(name, value)
    done = run("-q", *WAYS["env"], sys.executable, "-c", "import pycoll; print(pycoll.init(timeout=30).size)")
    assert (done.stdout, done.stderr) == ("2\n2\n", "")


@pytest.mark.parametrize(
    ("of_mpirun", "wanted"),
    [({"OMPI_COMM_WORLD_SIZE": "8"}, "Open MPI"), ({"PMI_RANK": "5", "PMI_SIZE": "8"}, "MPICH")],
)
def test_mpirun_overrules_the_srun_of_its_daemons(of_mpirun, wanted, monkeypatch):
    of_srun = {"SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NODELIST": "node[1-2]"}
    for name, value in (of_srun | of_mpirun).items():
        monkeypatch.setenv(name, value)
    assert launcher.starting_mpi() == wanted


# ---- ULFM


@pytest.mark.parametrize(
    ("words", "has_ulfm", "warns"),
    [
        ("", True, False),
        ("--hosts a,b", True, True),
        ("--hosts a,b --ulfm on", True, False),
        ("--hosts a,b --ulfm off", False, False),
    ],
)
def test_ulfm_can_be_switched_off(words, has_ulfm, warns, monkeypatch, capfd):
    monkeypatch.setattr(launch, "choose", lambda _: Mpi("mpirun", "Open MPI", (5, 0)))
    monkeypatch.setattr(launch, "fast_adapters", lambda: ["mlx5_0"])
    assert pycoll.cli.main(["run", "--dry-run", "--launcher", "mpi", *words.split(), "true"]) == 0
    line, errors = capfd.readouterr()
    assert ("--with-ft ulfm" in line, "may fall back to TCP" in errors) == (has_ulfm, warns)


def dry_run(capfd, *words):
    """The command, and what was said of it."""
    assert pycoll.cli.main(["run", "--dry-run", *words, "true"]) == 0
    return capfd.readouterr()


@pytest.mark.parametrize("source", ["variable", "option", "file"])
@pytest.mark.parametrize(
    ("pml", "words", "flags", "is_said"),
    [
        ("ucx", "", (False, False), False),
        ("^ob1", "", (False, False), False),
        ("ob1", "", (True, False), False),
        ("ucx,ob1", "", (True, True), False),
        ("ucx", "--ulfm on", (True, True), True),
        ("cm", "--elastic 1", (True, True), True),
    ],
)
def test_ulfm_never_runs_over_another_pml_than_ob1(source, pml, words, flags, is_said, monkeypatch, capfd, tmp_path):
    monkeypatch.setattr(launch, "choose", lambda _: Mpi(f"{tmp_path}/bin/mpirun", "Open MPI", (5, 0)))
    monkeypatch.setenv("HOME", str(tmp_path))
    Path("etc").mkdir()
    Path("etc/openmpi-mca-params.conf").write_text(f"# pml = cm\npml = {pml if source == 'file' else 'cm'}\n")
    if source == "variable":
        monkeypatch.setenv("OMPI_MCA_pml", pml)
    option = ["--env", f"OMPI_MCA_pml={pml}"] * (source == "option")
    line, errors = dry_run(capfd, "--launcher", "mpi", *option, *words.split())
    assert ("--with-ft ulfm" in line, "OMPI_MCA_pml=ob1" in line and pml != "ob1") == flags
    assert ("ULFM works only over Open MPI's ob1" in errors) == is_said


@pytest.mark.parametrize(
    ("words", "site", "are_set"),
    [
        ("", "", (True, True)),
        ("", "btl_tcp_flags = send,put", (False, False)),
        ("", "btl_tcp_max_send_size = 65536", (True, False)),
        ("--ulfm off", "", (False, False)),
    ],
)
def test_tcp_loses_its_put_under_ulfm_unless_the_site_has_flags(words, site, are_set, monkeypatch, capfd, tmp_path):
    monkeypatch.setattr(launch, "choose", lambda _: Mpi(f"{tmp_path}/bin/mpirun", "Open MPI", (5, 0)))
    monkeypatch.setenv("HOME", str(tmp_path))
    Path("etc").mkdir()
    Path("etc/openmpi-mca-params.conf").write_text(site)
    line, _ = dry_run(capfd, "--launcher", "mpi", *words.split())
    assert ("OMPI_MCA_btl_tcp_flags=send,inplace" in line, "OMPI_MCA_btl_tcp_max_send_size=" in line) == are_set


@pytest.mark.parametrize(
    ("words", "adapters", "wanted"),
    [
        ("--ulfm off", [], "--ulfm off has no effect on ranks that ssh starts; add --launcher mpi"),
        ("", ["mlx5_0"], "use TCP and not the fast network"),
        ("--transport tcp", ["mlx5_0"], ""),
        ("", [], ""),
    ],
)
def test_ssh_does_not_pass_for_mpi(words, adapters, wanted, monkeypatch, capfd):
    monkeypatch.setattr(launch, "fast_adapters", lambda: adapters)
    errors = dry_run(capfd, "--hosts", "localhost,127.0.0.2", *words.split()).err
    assert wanted in errors and len(errors.splitlines()) == bool(wanted)


def mock_mpirun(version, monkeypatch):
    Path("mpirun").write_text(f"#!/bin/sh\necho '{version}'\n")
    Path("mpirun").chmod(0o755)
    monkeypatch.setattr(launch, "find_mpirun", lambda: str(Path("mpirun").absolute()))


def test_intel_mpi_is_told_hosts_and_settings(monkeypatch, capfd):
    mock_mpirun("Intel(R) MPI Library for Linux* OS, Version 2021.19", monkeypatch)
    line, errors = dry_run(
        capfd, "--transport", "mpi", "--bind", "none", "-n", "3", "--hosts", "localhost:1,127.0.0.2:4"
    )
    assert re.findall(r"-host (\S+) -n (\d+) sh", line) == [("localhost", "1"), ("127.0.0.2", "2")]
    assert "-genv PYCOLL_TRANSPORT mpi" in line and "-genv I_MPI_PIN 0" in line and not errors


def test_an_unknown_mpirun_gets_the_settings_and_is_said_to_miss_the_hosts(monkeypatch, capfd):
    mock_mpirun("mpiexec version 1.2", monkeypatch)
    line, errors = dry_run(capfd, "--transport", "mpi", "--hosts", "localhost,127.0.0.2")
    assert re.search(r"mpirun -n 2 env .*PYCOLL_TRANSPORT=mpi .* sh ", line)
    assert "--hosts and --bind do not reach it" in errors


@pytest.mark.skipif(not getattr(launch.choose("auto"), "has_ulfm", False), reason="needs Open MPI 5")
def test_without_ulfm_a_job_that_would_continue_is_warned():
    body = "import pycoll; pycoll.init(on_failure='continue').barrier(); raise SystemExit(3)"
    done = run(*WAYS["mpi"], "--ulfm", "off", sys.executable, "-c", body)
    assert done.returncode == 3 and "mpirun aborts all ranks when one is lost" in done.stderr, done
