"""Built against one MPI and started by the other's mpiexec: ranks meet without MPI, or one of them says why not."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.launch import run_command

from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.mpi_library import PACKAGES

ROOT = Path(__file__).parents[3]
ENVIRONMENTS = {"Open MPI": ROOT / ".venv", "MPICH": ROOT / ".venv-mpich"}
FLAGS = {"Open MPI": ["--map-by", ":OVERSUBSCRIBE"], "MPICH": []}
PROGRAM = """
import os, numpy, pycoll
comm = pycoll.init(timeout=30)
os.write(1, f"{comm} has {comm.allreduce(numpy.array([int(os.environ.get('TERM_OF_SUM', 1))]))}".encode())
"""
TORCH = """
import torch.distributed as dist
dist.init_process_group("pycoll", "mpi://")
dist.barrier()
"""
# The checkout's build serves both MPIs. This leaves the record that a build against one of them writes.
BUILT_FOR = """
from pycoll._build_info import MPIS
MPIS.update((name, "") for name in MPIS if name != {!r})
"""
AS_ON_TWO_HOSTS = "import os; os.environ.update(OMPI_COMM_WORLD_LOCAL_SIZE='1', MPI_LOCALNRANKS='1')"
MIXED = pytest.mark.parametrize(("launcher", "library"), [("Open MPI", "MPICH"), ("MPICH", "Open MPI")])

missing = [path.name for path in ENVIRONMENTS.values() if not (path / "bin/mpiexec").exists()]
pytestmark = [
    pytest.mark.cold("pycoll"),
    pytest.mark.skipif(bool(missing), reason=f"not set up by `make py-test`: {', '.join(missing)}"),
]


def run(launcher, library, tmp_path, prelude="", **variables):
    """Two ranks of `library`'s Python, started by `launcher`'s mpiexec."""
    env = {
        name: value for name, value in os.environ.items() if not re.match("OMPI_|PMI|PMIX|PRTE_|PYCOLL_|MASTER_", name)
    }
    for prefix in ("OMPI", "PRTE"):
        env[f"{prefix}_ALLOW_RUN_AS_ROOT"] = env[f"{prefix}_ALLOW_RUN_AS_ROOT_CONFIRM"] = "1"
    env |= variables
    command = [ENVIRONMENTS[launcher] / "bin/mpiexec", "-n", "2", *FLAGS[launcher]]
    command += ["sh", "-c", '"$@"; exit', "-"]  # Wrappers give the ranks different parents.
    command += [ENVIRONMENTS[library] / "bin/python", "-c", BUILT_FOR.format(PACKAGES[library]) + prelude + PROGRAM]
    return run_command(command, cwd=tmp_path, env=env)


def check(done, total=2, transport="shm"):
    assert done.returncode == 0, done.stderr
    assert all(f"rank {rank} of 2 over {transport}> has [{total}]" in done.stdout for rank in (0, 1)), done


@pytest.mark.slow
@MIXED
def test_two_jobs_of_the_other_mpiexec_at_once(launcher, library, tmp_path):
    with ThreadPoolExecutor() as pool:
        jobs = {term: pool.submit(run, launcher, library, tmp_path, TERM_OF_SUM=str(term)) for term in (1, 10)}
    for term, job in jobs.items():
        check(job.result(), 2 * term)


@MIXED
def test_hosts_meet_at_master_addr(launcher, library, tmp_path):
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    done = run(launcher, library, tmp_path, AS_ON_TWO_HOSTS, PYCOLL_TRANSPORT="tcp", **address)
    check(done, transport="tcp")
    assert done.stderr.count("using TCP between hosts") == 1


@pytest.mark.sweep
@MIXED
@pytest.mark.parametrize(("transport", "remedy"), [("auto", "set MASTER_ADDR"), ("mpi", "build it again")])
def test_the_remedy_is_named(launcher, library, tmp_path, transport, remedy):
    done = run(launcher, library, tmp_path, AS_ON_TWO_HOSTS, PYCOLL_TRANSPORT=transport)
    assert done.returncode and f"pycoll was built without {launcher}; {remedy}" in done.stderr, done


@pytest.mark.slow
def test_torch_under_the_other_mpiexec(tmp_path):
    check(run("MPICH", "Open MPI", tmp_path, TORCH))


@pytest.mark.sweep
@pytest.mark.parametrize("mpi", list(ENVIRONMENTS))
def test_the_right_mpiexec(mpi, tmp_path):
    check(run(mpi, mpi, tmp_path, PYCOLL_TRANSPORT="mpi"), transport="mpi")
