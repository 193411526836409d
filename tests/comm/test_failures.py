"""Nothing hangs: a rank dies at a random moment of a stream of operations, and every other rank says so."""

import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from support.effort import QUICK
from support.launch import available, mpi_kind, run_forked, run_ranks
from support.waiting import NEVER, Flags, is_stopped, until
from workers.death import MODES, run

import pycoll

MOMENTS = 5 if QUICK else 20  # each run of the tests draws them anew
# Where each takes seconds: ranks that MPI starts, and a stopped rank, which only a timeout detects.
FEW = 2 if QUICK else 8
WORKER = Path(__file__).parents[1] / "workers" / "death.py"
DEADLINE = 1.0  # of an operation, where the victim is only stopped


def check(output: str, ranks: int) -> None:
    lines = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    assert "went on" not in output, output
    assert sum("died" in line for line in lines) == 1, output
    # A stopped rank that is woken up raises too, naming itself.
    told = [line for line in lines if "raised" in line]
    assert {line["raised"] for line in told} >= set(range(ranks - 1)), output
    for line in told:
        if line["raised"] != ranks - 1:
            assert line["rank"] == ranks - 1, line
            assert line["host"], line
            assert "rank 2 last called" in line["operation"] or "called nothing" in line["operation"], line


@pytest.mark.sweep
@pytest.mark.parametrize("mode", MODES)
def test_death_over_shared_memory(mode: str) -> None:
    for seed in range(FEW if mode == "stop" else MOMENTS):
        ended = run_forked(3, lambda comm, seed=seed: run(comm, mode, seed, DEADLINE), op_timeout=NEVER)
        check("\n".join(outcome.output for outcome in ended), 3)


@pytest.mark.sweep
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun here")
@pytest.mark.parametrize("mode", MODES)
def test_death_over_mpi(mode: str) -> None:
    def die(seed: int) -> None:
        ended = run_ranks(WORKER, 3, "mpi", [mode, str(seed), str(DEADLINE)], 90, survive=True)
        assert not ended.timed_out, str(ended)
        assert ended.stdout, str(ended)
        check(ended.stdout, 3)

    with ThreadPoolExecutor(2) as two:  # they wait more than they compute
        list(two.map(die, range(FEW // 2)))


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(mpi_kind() != "openmpi", reason="needs Open MPI, whose ranks survive a failure")
def test_a_late_survivor_blames_the_first_failure() -> None:
    ended = run_ranks(WORKER.with_name("late_survivor.py"), 3, "mpi", timeout=90, survive=True)
    assert sorted(ended.stdout.splitlines()) == ["rank 0 blames rank 2", "rank 1 blames rank 2"], str(ended)


def test_rank_that_never_comes_is_a_timeout() -> None:
    """The first that times out tells the others: who waits with it, and who comes afterwards."""
    calling, raised = Flags(), Flags()

    def body(comm: pycoll.Communicator) -> None:
        if comm.rank == 0:
            calling.wait(1)
        if comm.rank == 2:
            raised.wait(0, 1)
        calling.set(comm.rank)
        begin = time.monotonic()
        try:
            comm.allreduce(np.ones(10, np.float32), timeout=NEVER if comm.rank else 0.5)
        except pycoll.Timeout as error:
            assert comm.rank or time.monotonic() - begin >= 0.5
            print(error)
        raised.set(comm.rank)

    for outcome in run_forked(3, body):
        assert outcome.code == 0 and "allreduce f32[10] sum" in outcome.output, outcome.output
        # A secure start exchanges certificates by a collective.
        last = "last called allgather" if os.environ.get("PYCOLL_SECURE") else "has called nothing yet"
        assert f"waiting for rank 2; rank 2 {last}" in outcome.output, outcome.output


def test_a_death_is_noticed_on_a_core_that_others_want() -> None:
    """A rank that waits yields its core, and gets it back a slice of time later: a thousand yields took 25 seconds."""
    core = {min(os.sched_getaffinity(0))}
    busy = [sys.executable, "-c", f"import os; os.sched_setaffinity(0, {core})\nwhile True: pass"]

    def body(comm: pycoll.Communicator) -> None:
        os.sched_setaffinity(0, core)
        comm.barrier()
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            comm.barrier()
        except pycoll.PeerFailed:
            print("noticed")

    others = [subprocess.Popen(busy) for _ in range(4)]
    try:
        first, _ = run_forked(2, body, timeout=20, op_timeout=NEVER)
    finally:
        for other in others:
            other.kill()
            other.wait()
    assert first.output == "noticed\n", first.output


def test_a_stopped_rank_is_named_by_who_waits_for_any() -> None:
    def body(comm: pycoll.Communicator) -> None:
        other = comm.broadcast_object(os.getpid(), root=1)
        comm.barrier()
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGSTOP)
        else:
            until(lambda: is_stopped(other))
        try:
            comm.recv(np.ones(3), None, wait=False, timeout=0.5).wait()
        except pycoll.Error as error:
            print(f"{type(error).__name__}: {error}")

    first, _ = run_forked(2, body, timeout=30)
    assert first.output.startswith("PeerFailed") and "rank 1" in first.output, first.output
    assert "is stopped" in first.output, first.output
