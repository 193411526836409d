"""Ordinary steps of the optimizers only enqueue work on a GPU."""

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


@over_ranks(Start("shm", 2, "device_waits", **on_device(seed=1, torch=1, devices=2)))
@pytest.mark.extended
def test_on_one_machine(start, case):
    start.check(case)
