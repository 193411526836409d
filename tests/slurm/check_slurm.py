"""Jobs on a real Slurm of two nodes. `make slurm-test` runs this file, whose name keeps it out of the other targets."""

import re
import shlex
import sys
import tempfile
from pathlib import Path

import pytest
from support.launch import check_command
from support.namespaces import missing
from support.nesting import TABLE, WORKER
from support.slurm import LOGIN, running_slurm
from support.snippets import ROOT
from support.waiting import DEADLINE, until

PAGE = (ROOT / "docs" / "reference" / "launching.md").read_text()
ROWS = re.findall(r"^\| `(-N[^`]+)` \| `([^`]+)` \| (\w+) \|$", PAGE.replace(r"\|", "|"), re.MULTILINE)
MPICH = ROOT / ".venv-mpich" / "bin"
WITHOUT_MPI = "python without_mpi.py run"
FILES = {
    "train.py": """
import os, signal, sys, time
import numpy as np, pycoll
if "torch" in sys.argv:
    import torch.distributed as dist
    dist.init_process_group("pycoll", "mpi://" if "mpi" in sys.argv else None)
comm = dist.group.WORLD.communicator if "torch" in sys.argv else pycoll.init()
total = comm.allreduce(np.ones(1))[0]
if "wait" in sys.argv:
    signal.signal(signal.SIGUSR2, lambda *_: (open(f"saved{comm.rank}", "w").close(), sys.exit(0)))
comm.barrier()
if comm.rank == 0:
    print(f"sum {total:g} on {sorted(set(comm.hosts))} over {comm.transport}", flush=True)
if "wait" in sys.argv:
    time.sleep(3600)
comm.barrier()
if "fail" in sys.argv and comm.rank == comm.size - 1:
    sys.exit(3)
""",
    "without_mpi.py": """
import sys, pycoll.cli, pycoll.cli.run.launch
pycoll.cli.run.launch.find_mpirun = lambda: None
sys.exit(pycoll.cli.main())
""",
}


@pytest.fixture(scope="module")
def cluster():
    assert not missing(), missing()
    with tempfile.TemporaryDirectory() as folder, running_slurm(Path(folder)) as slurm:  # Sockets need a short path.
        yield slurm


@pytest.fixture
def slurm(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for prefix in ("OMPI", "PRTE"):
        monkeypatch.setenv(f"{prefix}_ALLOW_RUN_AS_ROOT", "1")
        monkeypatch.setenv(f"{prefix}_ALLOW_RUN_AS_ROOT_CONFIRM", "1")
    # The nodes claim more processors than this machine has, and share them.
    monkeypatch.setenv("OMPI_MCA_mpi_yield_when_idle", "1")
    monkeypatch.setenv("PRTE_MCA_hwloc_default_binding_policy", "none")
    for name, text in FILES.items():
        Path(name).write_text(text)
    try:
        yield cluster
        until(lambda: not cluster.processes())
    finally:
        cluster.cancel_all()


def job(slurm, how, options, command, host=LOGIN):
    """The exit code and the output of a command in a job that sbatch or salloc has made."""
    Path("job.sh").write_text(f"#!/bin/sh\n{command}\n")
    if how == "salloc":
        done = slurm.run(f"salloc --quiet {options} sh job.sh", host)
        return done.returncode, done.stdout + done.stderr
    done = slurm.run(f"sbatch --wait -o said {options} job.sh", host)
    return done.returncode, Path("said").read_text()


def test_the_table_is_read():
    assert len(ROWS) == PAGE.count("\n| `-N") >= 6


@pytest.mark.parametrize(("options", "command", "network"), ROWS, ids=[f"{row[0]} {row[1][:20]}" for row in ROWS])
def test_commands_of_the_manual(slurm, options, command, network):
    code, said = job(slurm, "sbatch", options, command)
    assert code == 0 and f"sum 8 on {slurm.nodes} over {network.lower()}" in said, said
    assert said.count("pycoll rank") == said.count("without encryption") == (network == "MPI"), said


def test_script_of_the_manual(slurm):
    Path("examples").symlink_to(ROOT / "examples")
    Path("python").write_text(f'#!/bin/sh\nOMP_NUM_THREADS=1 exec {sys.executable} "$@" --epochs 1\n')
    Path("python").chmod(0o755)
    done = slurm.run("PYTHON=./python sbatch --wait -o said examples/launch/slurm.sh", seconds=5 * DEADLINE)
    said = Path("said").read_text()
    assert done.returncode == 0 and float(re.search(r"8 ranks(?s:.*)parameter difference: (\S+)", said)[1]) < 1e-4, said


@pytest.mark.parametrize(
    ("command", "transport"),
    [
        ("srun python", "tcp"),
        ("srun --mpi=pmix python", "mpi"),
        ("mpirun python", "mpi"),
        ("pycoll run", "tcp"),
        ("PYCOLL_SECURE=0 pycoll run", "mpi"),
        ("pycoll run --launcher mpi -n 4 --ulfm off", "mpi"),
        ("pycoll run -n 4 --secure", "tcp"),
        (f"{WITHOUT_MPI} -n 4", "tcp"),
        (f"{MPICH}/pycoll run --launcher mpi -n 4", "mpi"),
    ],
    ids=lambda value: value.replace(str(MPICH), "MPICH"),
)
def test_a_failure_on_the_second_node_is_the_exit_code(slurm, command, transport):
    code, said = job(slurm, "salloc", "-N2 --ntasks-per-node=2", f"{command} train.py fail")
    assert code == 3 and f"sum 4 on {slurm.nodes} over {transport}" in said, said


@pytest.mark.parametrize("run", ["pycoll run", WITHOUT_MPI, f"{MPICH}/pycoll run"], ids=["Open MPI", "no MPI", "MPICH"])
class TestPycollRun:
    @pytest.mark.parametrize("host", [0, 1])
    def test_from_a_node_torch_finds_rank_0(self, slurm, run, host):
        code, said = job(slurm, "salloc", "-N2 -n2", f"{run} -n 2 train.py torch", host)
        assert code == 0 and f"sum 2 on {slurm.nodes}" in said, said

    @pytest.mark.parametrize(("how", "before"), [("sbatch", ""), ("salloc", ""), ("salloc", "srun --mpi=pmix")])
    def test_several_ranks_in_one_task(self, slurm, run, how, before):
        code, said = job(slurm, how, "-N1 -n1 -c4", f"{before} {run} -n 2 train.py")
        assert code == 0 and f"sum 2 on {slurm.nodes[:1]} over shm" in said, said

    def test_each_task_of_srun_runs_its_own_job(self, slurm, run):
        done = slurm.run(f"srun -N2 -n2 --mpi=pmi2 {run} -n 2 train.py")
        assert done.returncode == 0 and done.stderr.count("each runs a job of its own") == 1, done
        assert all(f"sum 2 on {[node]} over shm" in done.stdout for node in slurm.nodes), done

    def test_input_reaches_rank_0(self, slurm, run):
        done = slurm.run(f"salloc -N2 -n2 {run} -n 2 wc -c", input="x" * 200_000)
        assert done.returncode == 0 and sorted(re.findall(r"\d+$", done.stdout, re.MULTILINE)) == ["0", "200000"], done

    def test_a_loop_keeps_its_input_and_ranks_know_their_nodes(self, slurm, run):
        Path("loop.sh").write_text(f"while read n; do {run} -q -n 4 sh -c 'echo place $0 $RANK $GROUP_RANK' $n; done")
        done = slurm.run("salloc -N2 --ntasks-per-node=2 sh loop.sh", input="a\nb\n")
        wanted = [f"{job} {rank} {rank // 2}" for job in "ab" for rank in range(4)]
        assert done.returncode == 0 and sorted(re.findall(r"place (.*)", done.stdout)) == wanted, done

    def test_a_signal_before_the_end_reaches_all_ranks(self, slurm, run):
        number = submit(slurm, f"exec {run} -n 4 train.py wait")
        slurm.run(f"scancel --batch --signal=USR2 {number}")
        until(lambda: len(list(Path().glob("saved*"))) == 4)
        until(
            lambda: (
                "ExitCode=0:0" in (state := slurm.run(f"scontrol show job {number}").stdout) and "COMPLETED" in state
            )
        )


def test_srun_of_the_manual_runs_several_ranks_in_one_task(slurm):
    done = slurm.run(re.search(r"`(srun -N1 [^`]+)`", PAGE)[1])
    assert done.returncode == 0 and f"sum 4 on {slurm.nodes[:1]}" in done.stdout, done


@pytest.mark.parametrize("plugin", ["none", "pmi2", "pmix"])
def test_torchs_mpi_address_finds_all_tasks(slurm, plugin):
    done = slurm.run(f"srun -N2 -n2 --mpi={plugin} python train.py torch mpi")
    assert done.returncode == 0 and f"sum 2 on {slurm.nodes}" in done.stdout, done


@pytest.mark.parametrize(("plugin", "python"), [("pmi2", "python"), ("pmix", f"{MPICH}/python")], ids=["pmi2", "pmix"])
def test_a_plugin_that_does_not_fit_the_mpi_warns(slurm, plugin, python):
    done = slurm.run(f"srun -N2 -n4 --mpi={plugin} {python} train.py")
    assert done.returncode == 0 and f"sum 4 on {slurm.nodes} over tcp" in done.stdout, done
    assert done.stderr.count("using TCP between hosts") == 1, done
    done = slurm.run(f"PYCOLL_TRANSPORT=tcp srun -N2 -n2 --mpi={plugin} {python} train.py")
    assert done.returncode == 0 and not done.stderr, done


def test_a_script_without_a_launcher_does_not_train_alone(slurm):
    code, said = job(slurm, "sbatch", "-N2 -n2", "python train.py")
    assert code == 1 and "would run alone" in said, said


@pytest.mark.parametrize(
    ("plugin", "case"),
    [("pmix", case) for case in TABLE] + [("none", case) for case in TABLE[::3]] + [("pmi2", TABLE[7])],
    ids=str,
)
def test_the_innermost_launcher_says_who_is_in_the_job(slurm, plugin, case, tmp_path):
    task = shlex.join(["python", str(WORKER), case.argument(2, tmp_path, slurm.nodes[1])])
    case.check(2, slurm.run(f"GLOO_SOCKET_IFNAME=eth0 srun -N2 -n2 -c2 --mpi={plugin} {task}", seconds=5 * DEADLINE))


def submit(slurm, command, options="-N2 --ntasks-per-node=2"):
    """The number of a job whose ranks all wait."""
    Path("job.sh").write_text(f"#!/bin/sh\n{command}\n")
    Path("said").touch()
    number = slurm.run(f"sbatch --parsable -o said {options} job.sh").stdout.strip()
    until(lambda: "sum 4" in Path("said").read_text())
    assert sum("train.py" in line for line in slurm.processes()) >= 4
    return number


TORCHRUN = "srun -n2 torchrun --nnodes 2 --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint $(hostname)"


@pytest.mark.parametrize(
    "command",
    ["srun python", "srun --mpi=pmix python", "mpirun python", "pycoll run -n 4", f"{WITHOUT_MPI} -n 4", TORCHRUN],
    ids=lambda command: command[:30],
)
def test_cancelling_leaves_no_process(slurm, command):
    slurm.run(f"scancel {submit(slurm, f'{command} train.py wait')}")
    until(lambda: not slurm.processes())


@pytest.mark.parametrize("command", ["srun python", "pycoll run -n 4"])
def test_a_time_limit_leaves_no_process(slurm, command):
    number = submit(slurm, f"{command} train.py wait")
    # Limits count minutes, but an end may be any second. The controller looks at them every 30 s.
    check_command(slurm.on(LOGIN, f"scontrol update job {number} EndTime=now+2"), DEADLINE)
    until(lambda: "TIMEOUT" in slurm.run(f"scontrol show job {number}").stdout)
    until(lambda: not slurm.processes())
