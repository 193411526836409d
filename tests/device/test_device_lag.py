"""GPUs lag their hosts: nothing is confirmed before a GPU has done it, and no stream waits without need."""

import sys
from pathlib import Path

import cuda_stand_in
import pytest
from support.devices import on_device
from support.launch import run_command
from support.starts import Start, over_ranks

pytest.importorskip("torch")
pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())


@over_ranks(Start("shm", 2, "device_overlap", INIT_METHOD="mpi://", **on_device(seed=3, torch=1, devices=2)))
@pytest.mark.slow
def test_overlap(start, case):
    start.check(case)


@pytest.mark.cold
@pytest.mark.parametrize(
    "count", [pytest.param(1, marks=pytest.mark.slow), pytest.param(7, marks=pytest.mark.campaign)]
)
def test_survivors_have_right_results(count):
    """By this seed each victim's GPU stalls, and in the two sharded jobs it does so in a gather."""
    workloads = ["sharded", "synchronized", "distributed", "hook", "plain", "torch-async", "per-thread-async"]
    survive(2281, workloads[:count])


@pytest.mark.cold
@pytest.mark.slow
def test_a_lost_root_and_a_codec():
    """By this seed the first victim is the root, and its GPU stalls."""
    survive(5, ["broadcast", "encoded"])


def survive(seed, workloads):
    options = [f"--seed={seed}", "--ranks=3", f"--kills={len(workloads)}", "--only", *workloads]
    command = [sys.executable, "-m", "faults.lagging", *options]
    done = run_command(command, 600, cwd=Path(__file__).parents[1])
    assert done.returncode == 0 and f"{len(workloads)} kills, 0 jobs" in done.stdout, done.stdout + done.stderr
