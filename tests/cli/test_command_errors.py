"""The commands print one sentence for pycoll's own errors, and users' programs keep their tracebacks."""

import os
import re
import sys
from pathlib import Path

import pytest
from support.launch import run_command, run_ranks

ALLREDUCE = Path(__file__).parents[2] / "bench" / "allreduce.py"
FAILING_RANK = """
import sys, pycoll
from pycoll.cli import main
from pycoll.cli.bench import bench

def measure(each, more):
    if each.comm.rank == 1:
        raise pycoll.DeviceError("the GPU is gone")
    each.comm.barrier()

bench.measure = measure
sys.exit(main(["bench", "allreduce", "--sizes", "8"]))
"""


@pytest.mark.quick
def test_a_launchers_variable_that_is_wrong():
    job = {"RANK": "x", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    done = run_command([sys.executable, "-m", "pycoll", "check"], env=os.environ | job)
    assert done.returncode == 2 and done.stderr.startswith("pycoll check: ") and done.stderr.count("\n") == 1, done


@pytest.mark.mpi
def test_a_transport_that_cannot_be_loaded():
    run = run_ranks(ALLREDUCE, 2, "mpi", ["--sizes", "8"], env={"PYCOLL_LIBMPI": "/none"})
    assert not run.ok and "pycoll bench: init: no library of" in run.stderr and "Traceback" not in run.stderr, run


@pytest.mark.mpi
def test_a_rank_that_fails_ends_mpirun(tmp_path):
    (script := tmp_path / "failing.py").write_text(FAILING_RANK)
    run = run_ranks(script, 2, "mpi")
    assert not run.ok and not run.timed_out, run
    assert "pycoll bench: the GPU is gone\n" in run.stderr and "Traceback" not in run.stderr, run


def test_a_rank_that_fails_tells_its_peers_why(tmp_path):
    (script := tmp_path / "failing.py").write_text(FAILING_RANK)
    done = run_command([sys.executable, "-m", "pycoll", "run", "--launcher", "env", "-n", "2", script])
    said = re.findall(r"pycoll bench: .*the GPU is gone", done.stderr)
    assert done.returncode == 2 and len(said) == 2 and "Traceback" not in done.stderr, done


def test_a_users_program_keeps_its_traceback(tmp_path):
    (script := tmp_path / "program.py").write_text("import pycoll\nraise pycoll.TransportError('its own')")
    done = run_command([sys.executable, "-m", "pycoll", "run", "--launcher", "env", "-n", "1", script])
    assert done.returncode == 1 and "Traceback" in done.stderr and "TransportError: its own" in done.stderr, done
