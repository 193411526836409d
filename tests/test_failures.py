"""Nothing hangs: a rank dies at a random moment of a stream of operations, and every other rank says so, soon."""

from __future__ import annotations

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
from launch import available, run_forked, run_ranks
from punctual import in_time
from workers.death import MODES, run

import pycoll

MOMENTS = 20  # each run of the tests draws them anew
FEW = 8  # where each takes seconds: ranks that MPI starts, and a rank that is stopped, which only a deadline tells
WORKER = Path(__file__).parent / "workers" / "death.py"
SOON = 2.0  # seconds from a death on the node to the last survivor's exception
DEADLINE = 1.0  # of an operation, where the victim is only stopped


def check(output: str, mode: str, ranks: int, deadline: float) -> float:
    """Seconds from the death to the last survivor's exception."""
    lines = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    died = [line["died"] for line in lines if "died" in line]
    told = [line for line in lines if "raised" in line]
    assert "went on" not in output, output
    assert len(died) == 1, output
    # A stopped rank that is woken up raises too, naming itself.
    survivors = [line for line in told if line["raised"] - died[0] < deadline + SOON]
    assert len(survivors) >= ranks - 1, output
    for line in survivors:
        assert line["rank"] == ranks - 1, line
        assert line["host"], line
        assert "rank 2 last called" in line["operation"] or "called nothing" in line["operation"], line
    slowest = max(line["raised"] for line in survivors) - died[0]
    assert slowest < (deadline + SOON if mode == "stop" else SOON), (slowest, output)
    return slowest


@pytest.mark.parametrize("mode", MODES)
def test_death_over_shared_memory(mode: str) -> None:
    for seed in range(FEW if mode == "stop" else MOMENTS):
        ended = run_forked(
            3,
            lambda comm, seed=seed: run(comm, mode, seed),
            timeout=30,
            op_timeout=DEADLINE if mode == "stop" else 20,
        )
        check("\n".join(outcome.output for outcome in ended), mode, 3, DEADLINE)


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun here")
@pytest.mark.parametrize("mode", MODES)
def test_death_over_mpi(mode: str) -> None:
    limit = DEADLINE if mode == "stop" else 20

    def die(seed: int) -> None:
        env = {"DEATH_TIMEOUT": str(limit)}
        ended = run_ranks(WORKER, 3, "mpi", [mode, str(seed)], 40, survive=True, env=env)
        assert not ended.timed_out, str(ended)
        assert ended.stdout, str(ended)
        check(ended.stdout, mode, 3, DEADLINE)

    with ThreadPoolExecutor(2) as two:  # they wait more than they compute
        list(two.map(die, range(FEW // 2)))


def test_rank_that_never_comes_is_a_timeout() -> None:
    def body(comm: pycoll.Communicator) -> None:
        if comm.rank == 2:
            time.sleep(1.5)
        begin = time.monotonic()
        try:
            comm.allreduce(np.ones(10, np.float32), timeout=0.5)
        except pycoll.Timeout as error:
            print(f"{time.monotonic() - begin:.2f} {error}", flush=True)

    took = []
    for outcome in run_forked(3, body, op_timeout=20):
        seconds, sentence = outcome.output.split(maxsplit=1)
        took.append(float(seconds))
        assert "allreduce f32[10] sum" in sentence, sentence
        assert "waiting for rank 2; rank 2 has called nothing yet" in sentence, sentence
    assert max(took[:2]) >= 0.5, took
    in_time(max(took[:2]), 1.4, took)  # the first that times out tells the other, which may have begun later
    in_time(took[2], 0.3, took)  # the late rank raises at once


def test_a_death_is_noticed_on_a_core_that_others_want() -> None:
    """A rank that waits yields its core, and gets it back a slice of time later: a thousand yields took 25 seconds."""
    core = {min(os.sched_getaffinity(0))}
    busy = [sys.executable, "-c", f"import os; os.sched_setaffinity(0, {core})\nwhile True: pass"]

    def body(comm: pycoll.Communicator) -> None:
        os.sched_setaffinity(0, core)
        comm.barrier()
        begin = time.monotonic()
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            comm.barrier()
        except pycoll.PeerFailed:
            print(f"{time.monotonic() - begin:.1f}")

    others = [subprocess.Popen(busy) for _ in range(4)]
    try:
        first, _ = run_forked(2, body, timeout=60, op_timeout=40)
    finally:
        for other in others:
            other.kill()
            other.wait()
    assert float(first.output) < 2 * SOON, first.output


def test_a_stopped_rank_is_named_by_who_waits_for_any() -> None:
    def body(comm: pycoll.Communicator) -> None:
        comm.barrier()
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGSTOP)
        try:
            comm.recv(np.ones(3), None, wait=False, timeout=0.5).wait()
        except pycoll.Error as error:
            print(f"{type(error).__name__}: {error}")

    first, _ = run_forked(2, body, timeout=30)
    assert first.output.startswith("PeerFailed") and "rank 1" in first.output, first.output
    assert "is stopped" in first.output, first.output
