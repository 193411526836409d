"""A job between hosts that leaves a fast adapter unused says why, once, and other jobs say nothing."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import run
from support.launch import IMPORTS_TORCH, available, mpi_kind, run_ranks

from pycoll.runtime.control.sockets import free_port

# Each rank is a host of its own, with the adapters of the folder "devices".
PRELUDE = """
import os, pathlib, pycoll
from pycoll.runtime.bootstrap import group
from pycoll.runtime.environment import mpi_network
mpi_network._DEVICES = pathlib.Path("devices")
if "ONE_HOST" not in os.environ:
    group.node_key = lambda: str(os.getpid())
"""
TWICE = "pycoll.init(30).close(); pycoll.init(30).barrier()"
TORCH = "import torch.distributed as d; d.init_process_group('pycoll'); d.new_group([0, 1]); d.barrier()"
SLURM = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NODELIST": "localhost"}


@pytest.fixture(autouse=True)
def _adapter(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("devices/infiniband/mlx5_0").mkdir(parents=True)


def script(body=TWICE):
    Path("rank.py").write_text(PRELUDE + body)
    return "rank.py"


def by_hand(**env):
    """What two ranks say."""
    env = {**os.environ, "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), **env}
    line, pipes = [sys.executable, script()], {"stderr": subprocess.PIPE, "text": True}
    ranks = [subprocess.Popen(line, env=env | {"RANK": rank, "SLURM_PROCID": rank}, **pipes) for rank in "01"]
    said = "".join(rank.communicate(timeout=60)[1] for rank in ranks)
    assert [rank.returncode for rank in ranks] == [0, 0], said
    return said


@pytest.mark.parametrize(
    ("env", "reason"),
    [
        ({}, "no MPI launcher started the ranks; to use MPI, start them with mpirun"),
        (SLURM, "srun started the ranks without PMI; to use MPI, pass --mpi=pmix"),
        ({"PYCOLL_SECURE": "1", "PYCOLL_SECRET": "of-the-tests-alone-" * 2}, "the job is secure"),
    ],
)
def test_the_reason_is_given_once(env, reason):
    (line,) = by_hand(**env).splitlines()
    assert f"using TCP between hosts and not mlx5_0, because {reason}" in line


def test_srun_with_an_mpi_that_cannot_be_loaded():
    said = by_hand(**SLURM, PMIX_RANK="0", PYCOLL_LIBMPI="/absent.so")
    assert said.count("using TCP between hosts and not mlx5_0, because no library of ") == 1


@pytest.mark.parametrize("env", [{"PYCOLL_TRANSPORT": "tcp"}, {"ONE_HOST": "1"}])
def test_silence_where_no_network_is_missed(env):
    assert by_hand(**env) == ""


def test_silence_without_an_adapter():
    Path("devices/infiniband/mlx5_0").rmdir()
    assert by_hand() == ""


@pytest.mark.sweep
@pytest.mark.parametrize("options", [[], ["--elastic", "1"]])
def test_pycoll_run_by_ssh(options):
    Path("ssh.sh").write_text('shift\nexec sh -c "$*"\n')
    done = run("-q", *options, "--ssh", "sh ssh.sh", "--hosts", "127.0.0.2,127.0.0.3", script("pycoll.init(30)"))
    assert done.returncode == 0 and (done.stdout + done.stderr).count("pycoll run started the ranks by ssh") == 1, done


@pytest.mark.slow
@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_the_torch_backend_under_torchrun():
    done = run_ranks(script(TORCH), 2, "torchrun", env=IMPORTS_TORCH)
    assert done.ok and done.stderr.count("not mlx5_0, because torchrun started the ranks") == 1, done


@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
def test_an_mpi_that_has_selected_tcp(monkeypatch):
    for name, value in {"OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo", "UCX_TLS": "sm,self"}.items():
        monkeypatch.setenv(name, value)
    done = run("-q", "--launcher", "mpi", script())
    remedy = "ULFM excludes UCX, OFI and PSM2, so pass --ulfm off" if mpi_kind() == "openmpi" else "check MPI's"
    assert done.returncode == 0 and done.stderr.count(f") does not use mlx5_0; {remedy}") == 1, done
