"""The innermost launcher says who is in the job. tests/slurm/check_slurm.py runs the same table inside srun."""

import sys

import pytest
from support.launch import IMPORTS_TORCH, command_for, mpi_kind, run_ranks
from support.nesting import TABLE, WORKER, Nesting

from pycoll.cli.run.mpirun import AS_ROOT
from pycoll.runtime.control.sockets import free_port

pytest.importorskip("torch")

ENV = {"PYCOLL_TRANSPORT": "auto", "GLOO_SOCKET_IFNAME": "lo", "PYCOLL_INTERFACE": "lo"}
MORE = [
    Nesting("subprocess", 1, "before"),
    Nesting("subprocess", 2, "after", "pycoll"),
    Nesting("fork", 1, "after", "pycoll"),
    Nesting("torchrun alone", 1, "before"),
    Nesting("torchrun alone", 2, "after", "pycoll"),
    Nesting("pycoll run without MPI", 2, "before"),
]
PLACE = "import os, pycoll; comm = pycoll.init(); os.write(1, b'%d of %d\\n' % (comm.rank, comm.size))"


def run(case, tasks, folder, outer="mpi", **env):
    return run_ranks(WORKER, tasks, outer, [case.argument(tasks, folder)], 300, env=ENV | env)


def warnings_of(done):
    return [line.partition("init: ")[2] for line in done.stderr.splitlines() if "init: " in line]


@pytest.mark.mpi
@pytest.mark.sweep
@pytest.mark.parametrize("case", [Nesting("fork", 2, "after"), Nesting("spawn", 2, "after", "pycoll")], ids=str)
def test_ranks_that_one_task_starts_train_together(case, tmp_path):
    case.check(1, done := run(case, 1, tmp_path, **IMPORTS_TORCH))
    assert not warnings_of(done)


@pytest.mark.slow
@pytest.mark.parametrize("case", TABLE, ids=str)
def test_without_an_outer_launcher(case, tmp_path):
    case.check(1, done := run(case, 1, tmp_path, "python", **IMPORTS_TORCH))
    assert not warnings_of(done)


@pytest.mark.mpi
@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize("case", TABLE + MORE, ids=str)
def test_inside_two_tasks_of_mpirun(case, tmp_path):
    case.check(2, done := run(case, 2, tmp_path))
    is_smaller = (case.inner, case.each) == ("torchrun alone", 1)
    assert ["torchrun started this rank alone" in line for line in warnings_of(done)] == [True] * 2 * is_smaller, done
    assert done.stderr.count("mpirun has started 2 copies of pycoll run") == case.inner.startswith("pycoll run"), done


SUM = """
import multiprocessing, os, subprocess, sys, numpy, pycoll
def add(crashes=False):
    comm = pycoll.init(timeout=60)
    try:
        os.write(1, b"%d by MPI\\n" % comm.allreduce(numpy.ones(1), algo="mpi")[0])
    except pycoll.InvalidArgument:
        os.write(1, b"%d without\\n" % comm.allreduce(numpy.ones(1))[0])
    comm.barrier()
    if crashes:
        comm.close()
        os._exit(1)
def fork(*arguments):
    (child := multiprocessing.get_context("fork").Process(target=add, args=arguments)).start()
    child.join()
"""
ONE_RANK = ["pycoll.cli", "run", "-q", "--launcher", "env", "-n", "1", sys.executable, "-c", f"{SUM}add()"]


@pytest.mark.mpi
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_single_ranks_of_pycoll_run_are_one_job_of_mpirun(transport):
    done = run_ranks("-m", 3, "mpi", ONE_RANK, env=ENV | {"PYCOLL_TRANSPORT": transport})
    assert done.ok and done.stdout.splitlines() == ["3 by MPI"] * 3, done
    assert done.stderr.count("each is alone for torch.distributed") == 1 and not warnings_of(done), done


@pytest.mark.mpi
@pytest.mark.cold
@pytest.mark.extended
def test_a_job_that_a_rank_starts_stays_apart():
    program = f"{SUM}add(); subprocess.run({[sys.executable, '-m', *ONE_RANK]})"
    done = run_ranks("-c", 2, "mpi", [program], env=ENV)
    assert done.ok and sorted(done.stdout.splitlines()) == ["1 without"] * 2 + ["2 by MPI"] * 2, done
    assert done.stderr.count("each runs a job of its own") == 1, done


@pytest.mark.mpi
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.parametrize("crashes", [False, True])
def test_a_forked_rank_has_mpi_and_later_processes_still_meet(crashes, tmp_path):
    (script := tmp_path / "trials.py").write_text(f"{SUM}fork({crashes}); fork(); add()")
    done = run_ranks(script, 2, "mpi", env=ENV, survive=True)
    assert done.ok and sorted(done.stdout.splitlines()) == ["2 by MPI"] * 2 + ["2 without"] * 4, done


PARENT = f"""{SUM}
import time
if sys.argv[1] == "child":
    add()
elif __name__ == "__main__":
    if sys.argv[1] == "subprocess":
        subprocess.run([sys.executable, __file__, "child"])
    else:
        (child := multiprocessing.get_context(sys.argv[1]).Process(target=add)).start()
        child.join()
    time.sleep(0.5 * pycoll.runtime.environment.launcher.mpi_rank())  # One task outlives the other.
    os.write(1, b"saved\\n")
"""


@pytest.mark.mpi
@pytest.mark.cold
@pytest.mark.parametrize("start", ["fork", "forkserver", "spawn", "subprocess"])
def test_tasks_go_on_after_their_children_were_the_ranks(start, tmp_path):
    (script := tmp_path / "parent.py").write_text(PARENT)
    done = run_ranks(script, 2, "mpi", [start], env=ENV)
    summed = "2 by MPI" if mpi_kind() == "openmpi" else "2 without"
    assert done.ok and sorted(done.stdout.splitlines()) == [summed] * 2 + ["saved"] * 2, done


@pytest.mark.mpi
@pytest.mark.cold
@pytest.mark.parametrize("start", ["fork", "spawn"])
def test_children_that_demand_mpi_get_it_or_a_clear_error(start, tmp_path):
    (script := tmp_path / "parent.py").write_text(PARENT)
    done = run_ranks(script, 2, "mpi", [start], env=ENV | {"PYCOLL_TRANSPORT": "mpi"})
    sums, errors = (2, 0) if mpi_kind() == "openmpi" else (0, 2)
    assert done.ok and sorted(done.stdout.splitlines()) == ["2 by MPI"] * sums + ["saved"] * 2, done
    assert done.stderr.count("init: MPICH cannot run in a child process") == errors, done


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.skipif(mpi_kind() != "openmpi", reason="needs Open MPI")
def test_one_rank_in_each_task_can_still_use_mpi(tmp_path):
    case = Nesting("torchrun", 1, "before", has_mpi=True)
    case.check(2, run(case, 2, tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["python", pytest.param("mpi", marks=pytest.mark.mpi)])
def test_spawned_ranks_find_each_other_after_an_early_init(outer, tmp_path):
    case = Nesting("spawn", 2, "before")
    case.check(1, done := run(case, 1, tmp_path, outer))
    (line,) = warnings_of(done)
    assert "each process of torch.multiprocessing.spawn is rank 0 of 1" in line


@pytest.mark.slow
def test_spawned_ranks_never_share_the_rank_of_their_parent(tmp_path):
    done = run(Nesting("fork", 2, "before"), 2, tmp_path)
    assert done.returncode and "process 1 of torch.multiprocessing.spawn has only its parent's rank" in done.stderr, (
        done
    )


@pytest.mark.mpi
@pytest.mark.cold
@pytest.mark.parametrize(
    ("env", "words"),
    [
        ({"WORLD_SIZE": "2"}, "this is rank 1 of 2, but RANK and WORLD_SIZE say rank 0 here; using the ranks of"),
        ({"WORLD_SIZE": "1"}, "pycoll has 2 ranks, but RANK and WORLD_SIZE say 1; using the ranks of"),
    ],
    ids=["order", "size"],
)
def test_one_line_names_the_choice_between_conflicting_variables(env, words):
    env = env | {"RANK": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    done = run_ranks("-c", 2, "mpi", [PLACE], env=ENV | env)
    assert done.ok and sorted(done.stdout.splitlines()) == ["0 of 2", "1 of 2"], done
    assert [words in line for line in warnings_of(done)] == [True], done


@pytest.mark.mpi
@pytest.mark.slow
@pytest.mark.cold
def test_mpirun_inside_torchrun():
    done = run_ranks("--no-python", 2, "torchrun", [*command_for("mpi", 1), "-c", PLACE], 120, env=ENV | AS_ROOT)
    assert done.ok and done.stdout.splitlines() == ["0 of 1"] * 2, done


@pytest.mark.slow
def test_an_optimizer_on_a_world_from_before_the_group_warns(tmp_path):
    program = f"""
import torch, pycoll, sys
comm, net = pycoll.init(), torch.nn.Linear(1, 1)
torch.distributed.init_process_group("gloo", "file://{tmp_path}/store", rank=int(sys.argv[1]), world_size=2)
pycoll.DistributedOptimizer(torch.optim.SGD(net.parameters()), net.named_parameters(), comm=comm)
torch.distributed.barrier()
"""
    start = f"subprocess.Popen({[sys.executable, '-c', program]} + [rank])"
    both = f"import subprocess; [each.wait() for each in [{start} for rank in '01']]"
    done = run_ranks("-c", 1, "python", [both], env=ENV)
    wanted = "pycoll has 1 rank, but torch's default group has 2; staying alone, since init() came before that group"
    assert warnings_of(done) == [wanted], done


@pytest.mark.slow
def test_a_private_group_in_each_process_does_not_overrule_its_variables():
    program = f"""
import os, torch.distributed as dist, torch.multiprocessing as mp
def main(rank):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    os.environ.update(RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT="{free_port()}")
    exec({PLACE + "; comm.close()"!r})
mp.start_processes(main, nprocs=2, start_method="fork")
"""
    done = run_ranks("-c", 1, "python", [program], env=ENV)
    assert done.ok and sorted(done.stdout.splitlines()) == ["0 of 2", "1 of 2"], done
