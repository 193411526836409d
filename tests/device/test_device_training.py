"""Optimizers, and torch.distributed, over pycoll with tensors on CUDA devices: they end as on the CPU."""

import importlib.util

import cuda_stand_in
import pytest
from support.devices import has_cuda_torch, on_device, why_none
from support.starts import Start, over_ranks

pytest.importorskip("torch")
pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(bool(why_none()), reason=why_none()),
    pytest.mark.skipif(cuda_stand_in.has_gpu() and not has_cuda_torch(), reason="this torch was built without CUDA"),
]

COLLECTIVES = ("reductions", "reductions_torch_defines_oddly", "layouts", "gathers", "scattered_sums", "all_to_alls")
COLLECTIVES += ("messages", "objects", "coalesced")  # all but sums of sparse tensors, which the stand-in lacks
BACKEND = ("device_groups", *(f"torch_collectives.{case}" for case in COLLECTIVES))
TRAINER = ["device_trainer"] if importlib.util.find_spec("transformers") else []


@over_ranks(
    Start("shm", 2, "device_training", **on_device(seed=1, torch=1, capability=75)),  # a T4
    Start("shm", 2, *BACKEND, INIT_METHOD="mpi://", **on_device(seed=2, torch=1)),
    Start("shm", 2, "device_objects", *TRAINER, **on_device(seed=0, torch=1, devices=2)),
)
@pytest.mark.slow
def test_training(start, case):
    start.check(case)
