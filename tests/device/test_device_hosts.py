"""Hosts with several GPUs, under pycoll's collectives and under a script for NCCL."""

import re
from pathlib import Path

import cuda_stand_in
import pytest
from support.devices import has_cuda_torch, on_device, why_none
from support.launch import run_ranks
from support.starts import Start, over_ranks

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(bool(why_none()), reason=why_none())]
HAS_TORCH = has_cuda_torch() if cuda_stand_in.has_gpu() else cuda_stand_in.TENSORS.exists()
TESTS = Path(__file__).parents[1]


def on_hosts(nodes, *workers, seed, transport="tcp", torch=False, **more):
    size = len(nodes.split(","))
    network = {"NODES": nodes, "PYCOLL_TRANSPORT": transport, "PYCOLL_INTERFACE": "lo"}
    torch = {"torch": 1} if torch or more else {}
    return Start("shm", size, *workers, **on_device(seed=seed, devices=size, **torch) | network | more)


@over_ranks(
    on_hosts("0,0,1,1", "device_hosts", seed=0),
    on_hosts("0,0,0,0,1,1,1,1", "device_hosts", seed=0, transport="mpi").campaign(),
    on_hosts("0,1,0,2,2", "device_hosts", seed=3, transport="mpi").campaign(),
)
@pytest.mark.slow
def test_collectives(start, case):
    start.check(case)


# Only the mock counts costs. They come first, since the memory of other cases would be freed while they are counted.
FOR_NCCL = ["device_nccl_costs"] * (not cuda_stand_in.has_gpu()) + ["device_nccl_hook"]


@pytest.mark.skipif(not HAS_TORCH, reason="torch has no CUDA tensors here")
@over_ranks(
    on_hosts("0,0,1,1", *FOR_NCCL, seed=1, INIT_METHOD="mpi://"),
    on_hosts("0,1,0", *FOR_NCCL, seed=2, INIT_METHOD="mpi://").campaign(),
)
@pytest.mark.slow
def test_a_script_for_nccl(start, case):
    start.check(case)


@pytest.mark.skipif(not HAS_TORCH, reason="torch has no CUDA tensors here")
@over_ranks(on_hosts("0,1", "device_low_rank", seed=1, torch=True))
def test_low_rank_and_auto(start, case):
    start.check(case)


QUANTIZERS = "device_front_ends.quantizers_end_near_dense_training"
LOW_RANK = "device_front_ends.low_rank_ends_near_dense_training"


# On four ranks, each case needs a start of its own: beside other tests, a job may get only a fifth of the processors.
@pytest.mark.skipif(not HAS_TORCH, reason="torch has no CUDA tensors here")
@over_ranks(
    on_hosts("0,1", QUANTIZERS, LOW_RANK, seed=1, INIT_METHOD="mpi://"),
    on_hosts("0,0,1,1", QUANTIZERS, seed=1, INIT_METHOD="mpi://"),
    on_hosts("0,0,1,1", LOW_RANK, seed=1, INIT_METHOD="mpi://"),
    *(
        on_hosts(nodes, QUANTIZERS, seed=2 + part, INIT_METHOD="mpi://", PART=str(part)).campaign()
        for nodes in ("0,1", "0,0,1,1")
        for part in range(4)
    ),
)
@pytest.mark.slow
def test_loops_over_nccl(start, case):
    start.check(case)


@pytest.mark.skipif(cuda_stand_in.has_gpu() or not HAS_TORCH, reason="wants the stand-in's four devices, with torch")
@pytest.mark.slow
def test_the_tutorials_script_learns():
    env = on_device(seed=1, torch=1, devices=4) | {"PYCOLL_CODEC": "int8", "PYCOLL_INTERFACE": "lo"}
    script = str(TESTS.parent / "examples" / "gpu_ddp.py")
    done = run_ranks(TESTS / "workers" / "without_nccl.py", 4, "torchrun", [script], 200, env=env)
    assert done.ok and "is int8: DistributedDataParallel compresses its gradients" in done.stderr, done
    first, last = map(float, re.findall(r"loss (\S+)", done.stdout))
    assert last < first < 2, done  # Guessing gives 2.3.
