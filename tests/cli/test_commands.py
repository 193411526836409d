"""pycoll.launch, the last lines of `pycoll run`, the doctor's advice, and log lines."""

import json
import os
import re
import signal
import socket
import sys
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest
from support.commands import LAUNCHERS, PYCOLL, run
from support.launch import run_command

import pycoll
from pycoll.cli.doctor import check_mpi, check_software
from pycoll.cli.run.mpirun import Mpi
from pycoll.cli.run.summary import summary
from pycoll.runtime.environment.mpi_library import Library, built_for


def test_launch():
    found = pycoll.launch(lambda comm, n: (os.getpid(), comm.rank, comm.allreduce(np.full(1, n))[0]), 3, 5)
    assert [each[1:] for each in found] == [(0, 15), (1, 15), (2, 15)]
    assert len({os.getpid(), *(each[0] for each in found)}) == 4


def test_launch_raises_the_cause():
    with pytest.raises(KeyError, match="absent") as caught:
        pycoll.launch(lambda comm: {}["absent"] if comm.rank else comm.barrier(), 2)
    assert str(caught.value.__cause__).startswith("launch: rank 1: KeyError: 'absent'; rank 0: PeerFailed")
    with pytest.raises(pycoll.Error, match="launch: rank 1: was ended by SIGKILL"):
        pycoll.launch(lambda comm: os.kill(os.getpid(), signal.SIGKILL) if comm.rank else comm.barrier(), 2)
    with pytest.raises(pycoll.Timeout):  # and not that rank 1 had to be ended
        pycoll.launch(lambda comm: time.sleep(60) if comm.rank else comm.barrier(timeout=0.1), 2)
    with pytest.raises(pycoll.InvalidArgument, match="cannot be pickled"):
        pycoll.launch(print, 2, threading.Lock())


def test_the_package_runs_the_command():
    assert run_command([sys.executable, "-m", "pycoll", "--version"]).stdout == f"pycoll {pycoll.__version__}\n"


def test_run_has_a_version():
    assert run("--version").stdout == f"pycoll {pycoll.__version__}\n"


def test_localhost_needs_no_ssh(tmp_path):
    (tmp_path / "hosts").write_text("localhost slots=2\n")
    program = "import pycoll; print(pycoll.init().size)"
    done = run("--ssh", "false", "--hostfile", str(tmp_path / "hosts"), sys.executable, "-c", program)
    assert done.returncode == 0 and sorted(done.stdout.splitlines()) == ["[0] 2", "[1] 2"], done


@pytest.mark.skipif("Open MPI" not in built_for(), reason="sets a variable of Open MPI")
def test_an_mpi_that_misses_its_launcher_is_not_silently_alone():
    line, env = [sys.executable, "-c", "import pycoll; pycoll.init()"], os.environ | {"OMPI_COMM_WORLD_SIZE": "2"}
    done = run_command(line, env=env)
    assert done.returncode == 1 and "TransportError: init: OMPI_COMM_WORLD_SIZE is 2, but" in done.stderr, done


def test_summary():
    ends = dict.fromkeys([5, 0, 1, 2], "PeerFailed: gone") | {3: "KeyError: 1"}
    assert summary(ends) == ["rank 3: KeyError: 1", "ranks 0-2, 5: PeerFailed: gone"]


@pytest.mark.sweep
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_ranks_that_crash_show_their_python_stack(launcher):
    program = "import os, pycoll\ndef crash(): os.kill(os.getpid(), 11)\npycoll.init().barrier(); crash()"
    done = run("--launcher", launcher, "-n", "2", "sh", "-c", 'ulimit -c 0; exec "$0" -c "$1"', sys.executable, program)
    assert done.returncode == 139 and " in crash\n" in done.stderr, done
    assert summary(dict.fromkeys([0, 1], "was ended by SIGSEGV")) == ["ranks 0-1: were ended by SIGSEGV"]


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_what_all_ranks_raise_is_said_once(launcher):
    program = "import numpy, pycoll; comm = pycoll.init(); comm.allreduce(numpy.ones(1 + comm.rank // 2))"
    done = run("--launcher", launcher, "-n", "3", sys.executable, "-c", program)
    assert re.search(r"pycoll run: ranks 0-2: MismatchError: rank 2 called .*\n\Z", done.stderr), done.stderr


@pytest.mark.parametrize(
    ("setting", "wrong"),
    [
        ("PYCOLL_TIMEOUT=soon", {"pycoll run"}),
        ("PYCOLL_SIMD=wide", {"SIMD", "pycoll run"}),
        ("PYCOLL_LIBMPI=/absent.so", {"MPI transport", "pycoll run"}),
    ],
)
@pytest.mark.slow
def test_what_the_doctor_says_helps(setting, wrong):
    def doctor(before):
        line = ["bash", "-c", f'export {setting}; {before}; "$@" doctor --json', "-", *PYCOLL]
        done = run_command(line, 200)
        return done.returncode, {check["fix"] for check in json.loads(done.stdout) if check["name"] in wrong}

    code, (fix,) = doctor(":")
    assert code == ("pycoll run" in wrong) and fix
    assert doctor(fix) == (0, {""})


def test_the_doctor_does_not_miss_an_mpi(monkeypatch):
    monkeypatch.setattr(check_mpi, "find_mpirun", lambda: None)
    assert [(check.status, check.fix) for check in check_mpi.run_checks()] == [("ok", "")]


@pytest.mark.parametrize(
    ("origin", "options", "source"),
    [
        ({"url": "file:///src", "vcs_info": {"vcs": "git", "commit_id": "abc"}}, [], "git+file:///src@abc"),
        ({"url": "file:///p.tar.gz", "archive_info": {}}, ["-v"], "-v file:///p.tar.gz"),
        ({"url": "file:///p.whl", "archive_info": {}}, [], "file:///p.whl"),
        ({"url": "file:///p.whl", "archive_info": {}}, ["-v"], "-v .  # in a checkout of pycoll"),
        ({}, [], ".  # in a checkout of pycoll"),
    ],
)
def test_the_doctor_installs_from_where_pycoll_came_and_never_by_name(origin, options, source, monkeypatch):
    found = SimpleNamespace(read_text=lambda _: json.dumps(origin))
    monkeypatch.setattr(check_software.importlib.metadata, "distribution", lambda _: found)
    assert check_software.reinstall(*options).endswith(f"--no-cache-dir {source}")


def test_the_doctor_knows_arm(monkeypatch):
    monkeypatch.setattr(check_software.machine, "read_if_there", lambda _: "processor\t: 0\nFeatures\t: fp asimd aes\n")
    monkeypatch.setenv("PYCOLL_SIMD", "scalar")
    assert check_software.simd("neon").status == "ok"
    assert check_software.simd("scalar").found == "scalar, but this CPU supports neon"


def test_the_doctor_compares_versions(monkeypatch):
    vendor = next(iter(built_for()))
    monkeypatch.setattr(check_mpi, "load", lambda _: (None, Library("libmpi.so", vendor, "4.1.6")))
    assert check_mpi.transport(Mpi("mpirun", vendor, (4, 1, 2))).status == "ok"
    assert f"but mpirun is from {vendor} 5.0.1" in check_mpi.transport(Mpi("mpirun", vendor, (5, 0, 1))).found


def test_the_doctor_does_not_compare_mvapich_with_its_launcher(monkeypatch):
    monkeypatch.setattr(check_mpi, "built_for", lambda: {"MPICH": "5.0.2"})
    monkeypatch.setattr(check_mpi, "load", lambda _: (None, Library("libmpi.so.0", "MPICH", "4.1", "MVAPICH")))
    check = check_mpi.transport(Mpi("mpirun", "MPICH", (4, 3, 0)))
    assert check.status == "ok" and check.found.startswith("MVAPICH 4.1 from libmpi.so.0")


@pytest.mark.mpi
def test_the_doctor_only_notes_a_low_thread_level(monkeypatch):
    monkeypatch.setenv("MPI4PY_RC_THREAD_LEVEL", "single")
    monkeypatch.setattr(check_mpi, "gpu", lambda: "")
    checks = {check.name: check for check in check_mpi.run_checks()}
    assert checks["MPI threads"].status == "ok" and checks["MPI threads"].found.startswith("single: "), checks
    assert re.match(r"(Open MPI|MPICH) [\d.]+, \w+", checks["MPI network"].found), checks


@pytest.mark.parametrize(("without_ulfm", "fix"), [("ucx with mlx5_0 open", "--ulfm off"), ("ob1 over tcp", "module")])
def test_the_doctor_sees_an_unused_adapter(without_ulfm, fix, monkeypatch):
    mpi = Mpi("mpirun", "Open MPI", (5, 0), ulfm=True)
    monkeypatch.setattr(check_mpi, "ask", lambda *_: {"network": f"Open MPI 5.0, {without_ulfm}"})
    monkeypatch.setattr(check_mpi, "fast_adapters", list)
    assert check_mpi.network(mpi, "Open MPI 5.0, ob1 over tcp", {}).status == "ok"
    monkeypatch.setattr(check_mpi, "fast_adapters", lambda: ["mlx5_0"])
    check = check_mpi.network(mpi, "Open MPI 5.0, ob1 over tcp", {})
    assert check.status == "warn" and "does not use mlx5_0" in check.found and fix in check.fix


def test_log_lines():
    def lines(level, program="import logging, pycoll; pycoll.init(); assert not logging.root.handlers"):
        done = run("-q", "--launcher", "env", "--env", f"PYCOLL_LOG={level}", sys.executable, "-c", program)
        assert done.returncode == 0, done
        return done.stderr.splitlines()

    debug, head = (
        lines("debug"),
        rf"pycoll rank (\d) on {re.escape(socket.gethostname())} [-\d]+ [:\d,]+ (DEBUG|INFO): ",
    )
    assert {re.match(head, line)[1] for line in debug} == {"0", "1"} and len(debug) > len(lines("info"))
    own = lines("info", "import logging, pycoll; logging.basicConfig(format='mine %(rank)s'); pycoll.init()")
    assert own and set(own) <= {"mine 0", "mine 1"}
