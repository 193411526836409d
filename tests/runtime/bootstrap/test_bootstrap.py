"""Every way to start ranks, and to end them: pycoll.init() finds out, says what is wrong, and leaves nothing behind."""

import os
import re
import sys
from pathlib import Path

import pytest
from support.launch import FileRendezvous, available, mpi_kind, run_command, run_group, run_ranks

import pycoll
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.settings import Settings

WORKER = Path(__file__).parents[2] / "workers" / "start.py"
LAUNCHED = re.compile("OMPI_|PMI|PMIX|PRTE|PYCOLL_(?!TEST_)|RANK$|WORLD_SIZE|MASTER_")
mpi = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun")]
over_mpi = [pytest.param(launcher, marks=mpi) for launcher in ("shm", "mpi")]
torchrun = pytest.param("torchrun", marks=pytest.mark.skipif(not available("torchrun"), reason="no torch"))


def clean_environment(**more):
    return {name: value for name, value in os.environ.items() if not LAUNCHED.match(name)} | more


def alone(program, timeout=60, **env):
    """A Python process without any launcher."""
    env, here = clean_environment(**env), WORKER.parent  # not the checkout: "-c" would import the sources there
    command = [sys.executable, *program]
    return run_command(command, timeout, cwd=here, env=env)


def last_line(text):
    return text.strip().splitlines()[-1]


def shared_memory():
    """What is in /dev/shm but for files of an MPI, whose killed ranks leave them, and semaphores of other programs."""
    names = {entry.name for entry in Path("/dev/shm").iterdir()}
    return {name for name in names if not re.match(r"sm_segment|vader|osc|mpich|shm_mpich|ucx|sem\.", name)}


def said_ok(run, n, case, transport):
    assert run.ok, run
    wanted = [f"{rank} of {n} {case} ok {transport}" for rank in range(n)]
    assert all(line in run.stdout for line in wanted), run
    assert run.leftovers == []


def test_alone():
    done = alone([WORKER, "plain"])
    assert done.stdout == "0 of 1 plain ok alone\n", done.stderr


def test_alone_in_the_environment_of_one_rank():
    done = alone([WORKER, "plain"], RANK="0", WORLD_SIZE="1", MASTER_ADDR="localhost", MASTER_PORT="1")
    assert done.stdout == "0 of 1 plain ok alone\n", done.stderr


@pytest.mark.parametrize(
    ("env", "words"),
    [
        (
            {"SLURM_NTASKS": "4", "SLURM_PROCID": "1"},
            "SLURM_NTASKS is 4, but no rendezvous address is set",
        ),
        ({"RANK": "1"}, "RANK is 1, but no rendezvous"),
        ({"MV2_COMM_WORLD_SIZE": "2"}, "MV2_COMM_WORLD_SIZE is 2, but no rendezvous"),
        ({"WORLD_SIZE": "2", "RANK": "0"}, "WORLD_SIZE is 2, but there is no MASTER_ADDR and no MASTER_PORT"),
    ],
)
def test_nobody_is_alone_by_mistake(env, words):
    """Each rank would train by itself, and nobody would say so."""
    done = alone([WORKER, "plain"], **env)
    assert last_line(done.stderr).startswith(f"pycoll.errors.TransportError: init: {words}"), done.stderr
    done = alone([WORKER, "plain"], **(env | {"WORLD_SIZE": "1"}))
    assert done.stdout == "0 of 1 plain ok alone\n", done.stderr


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize("launcher", [*over_mpi, torchrun])
def test_launchers(launcher):
    before = shared_memory()
    said_ok(run_ranks(WORKER, 3, launcher, ["plain"]), 3, "plain", "mpi" if launcher == "mpi" else "shm")
    assert shared_memory() <= before


@pytest.mark.sweep
@pytest.mark.parametrize("case", ["mpi4py_before", "mpi4py_after"])
@pytest.mark.parametrize("launcher", over_mpi)
def test_shares_mpi_with_mpi4py(launcher, case):
    pytest.importorskip("mpi4py")
    said_ok(run_ranks(WORKER, 2, launcher, [case]), 2, case, launcher)


@pytest.mark.mpi
@pytest.mark.cold
@pytest.mark.skipif(not available("mpi"), reason="no MPI")
def test_from_mpi_refuses_a_world_that_lacks_the_launchers_ranks():
    pytest.importorskip("mpi4py")
    program = "from mpi4py import MPI; import pycoll; pycoll.Communicator.from_mpi(MPI.COMM_WORLD)"
    launched = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    done = alone(["-c", program], **launched)
    assert "TransportError: from_mpi: the launcher has started 2 ranks" in done.stderr, done


@pytest.mark.slow
@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_torchrun_in_a_shell_of_an_mpi():
    run = run_ranks(WORKER, 2, "torchrun", ["torch_too"], env={"PMIX_RANK": "0"})
    said_ok(run, 2, "torch_too", "shm")
    assert "variables of another MPI, because torchrun started these 2 ranks" in run.stderr, run


@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_the_group_of_torch_is_the_world(tmp_path):
    program = tmp_path / "spawn.py"
    program.write_text(f"""
import torch.distributed as dist
import torch.multiprocessing as mp

def main(rank):
    dist.init_process_group("gloo", "file://{tmp_path}/store", rank=rank, world_size=2)
    import pycoll
    comm = pycoll.init()
    print(f"{{comm.rank}} of {{comm.size}} for {{rank}}", flush=True)
    comm.barrier()
    dist.destroy_process_group()

if __name__ == "__main__":
    mp.spawn(main, nprocs=2)
""")
    done = alone([program])
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == ["0 of 2 for 0", "1 of 2 for 1"]


@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_torch_multiprocessing(tmp_path):
    port = free_port()
    program = tmp_path / "spawn.py"
    program.write_text(f"""
import os, sys
import torch.multiprocessing as mp
sys.path.insert(0, {str(WORKER.parent)!r})

def main(rank):
    os.environ.update(RANK=str(rank), WORLD_SIZE="3", MASTER_ADDR="localhost", MASTER_PORT="{port}")
    import start
    comm = start.plain()
    print(f"{{comm.rank}} of {{comm.size}} spawned ok {{comm.transport}}", flush=True)

if __name__ == "__main__":
    mp.spawn(main, nprocs=3)
""")
    done = alone([program])
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [f"{rank} of 3 spawned ok shm" for rank in range(3)]


@pytest.mark.parametrize(
    ("env", "sentence"),
    [
        (
            {"PYCOLL_TIMEOUT": "soon"},
            "init: PYCOLL_TIMEOUT, in seconds, is 'soon', wanted a number above 0",
        ),
        (
            {"PYCOLL_TIMEOUT": "-3"},
            "init: PYCOLL_TIMEOUT, in seconds, is -3.0, wanted a number above 0",
        ),
        (
            {"PYCOLL_TIMEOUT": "nan"},
            "init: PYCOLL_TIMEOUT, in seconds, is nan, wanted a number above 0",
        ),
        ({"PYCOLL_TRANSPORT": "fax"}, "InvalidArgument: init: transport is 'fax', wanted auto, shm, mpi or tcp"),
        ({"PYCOLL_ALGO": "quick"}, 'InvalidArgument: algo is "quick", wanted one of auto'),
        ({"PYCOLL_LOG": "loud"}, "InvalidArgument: init: PYCOLL_LOG is 'loud', wanted"),
    ],
)
def test_nonsense_in_the_environment(env, sentence):
    done = alone(["-c", "import pycoll; pycoll.init()"], **env)
    assert done.returncode == 1
    assert sentence in last_line(done.stderr)


@pytest.mark.slow
@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_mpi_asked_for_without_mpi(tmp_path):
    program = tmp_path / "program.py"
    program.write_text("""
import pycoll
try:
    pycoll.init(timeout=20)
except pycoll.TransportError as error:
    print(f"sentence: {error}", flush=True)
""")
    run = run_ranks(program, 2, "torchrun", env={"PYCOLL_TRANSPORT": "mpi"})
    assert run.ok and run.stdout.count("sentence: init: transport is mpi, but this process was not started by MPI") == 2


@pytest.mark.parametrize("launcher", over_mpi)
def test_ranks_with_different_settings(launcher, tmp_path):
    program = tmp_path / "program.py"
    rank = "OMPI_COMM_WORLD_RANK" if mpi_kind() == "openmpi" else "PMI_RANK"
    program.write_text(f"""
import os
os.environ["PYCOLL_ALGO"] = ["ring", "tree"][int(os.environ["{rank}"])]
import pycoll
try:
    pycoll.init(timeout=20)
except pycoll.MismatchError as error:
    print(f"sentence: {{error}}", flush=True)
""")
    run = run_ranks(program, 2, launcher)
    assert run.ok, run
    sentences = re.findall(r"sentence: .*?on all ranks", run.stdout)
    assert len(sentences) == 2 and len(set(sentences)) == 1, run
    assert f"rank 1 has transport and algo ['{launcher}', 'tree'], rank 0 ['{launcher}', 'ring']" in sentences[0]


@pytest.mark.slow
@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_a_rank_that_never_comes():
    run = run_ranks(WORKER, 2, "torchrun", ["silent"], timeout=50)
    assert run.returncode != 0 and not run.timed_out
    assert "pycoll.errors.Timeout: init: rank 1 did not arrive within 2 s" in run.stderr, run


@pytest.mark.parametrize(
    ("rank", "sentence"),
    [("0", "rank 1 did not arrive within 2 s"), ("1", "rank 1 could not connect to rank 0 at localhost:")],
)
def test_a_rank_that_was_never_started(rank, sentence):
    """By hand: rank 0 listens."""
    port = str(free_port())
    program = ["-c", "import pycoll; pycoll.init(timeout=2)"]
    done = alone(program, RANK=rank, WORLD_SIZE="2", MASTER_ADDR="localhost", MASTER_PORT=port)
    assert last_line(done.stderr).startswith(f"pycoll.errors.Timeout: init: {sentence}"), done.stderr


@pytest.mark.slow
@pytest.mark.skipif(not available("torchrun"), reason="no torch")
def test_restarts_by_torchrun(tmp_path):
    """It keeps one store for all of them. Each rank that it starts again finds the others of its time."""
    program = tmp_path / "program.py"
    program.write_text("""
import os, numpy, pycoll, torch, torch.distributed as dist
comm = pycoll.init(timeout=20)
dist.init_process_group("pycoll")
x = torch.ones(1)
dist.all_reduce(x)
restart = os.environ["TORCHELASTIC_RESTART_COUNT"]
if restart == "0" and comm.rank == 1:
    os._exit(3)
os.write(1, f"rank {comm.rank} restart {restart} sums {comm.allreduce(numpy.ones(1))[0]} {x.item()}\\n".encode())
""")
    run = run_ranks(program, 2, "torchrun", env={"PET_MAX_RESTARTS": "1"})
    assert run.ok and run.leftovers == [], run
    assert {f"rank {rank} restart 1 sums 2.0 2.0" for rank in range(2)} <= set(run.stdout.splitlines()), run


@pytest.mark.slow
@pytest.mark.cold("pycoll")
@pytest.mark.parametrize(("case", "words"), [("raises", "ZeroDivisionError"), ("killed", "PeerFailed")])
@pytest.mark.parametrize("launcher", [*over_mpi, torchrun])
def test_nothing_is_left_behind(launcher, case, words):
    before = shared_memory()
    n = 2 if launcher == "torchrun" else 3  # it ends the survivors at once
    run = run_ranks(WORKER, n, launcher, [case], timeout=50, survive=True)
    assert not run.timed_out and not run.ok, run
    if launcher != "torchrun":
        assert words in run.stdout + run.stderr, run
    assert shared_memory() <= before
    assert run.leftovers == []


def test_different_settings_are_a_mismatch(tmp_path):
    def body(comm):
        settings = Settings(60, algo=["ring", "tree"][comm.rank])
        with pytest.raises(pycoll.MismatchError, match="PYCOLL_ALGO must be the same"):
            make_group(FileRendezvous(tmp_path, comm.rank, 2, 60), settings)

    run_group(2, body)
