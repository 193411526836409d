"""Compressed training of CUDA parameters between machines: its state stays on the device, and buckets overlap."""

import cuda_stand_in
import pytest
from support.devices import on_device
from support.starts import Start, over_ranks

pytest.importorskip("torch")
pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())

NETWORK = {"INIT_METHOD": "mpi://", "PYCOLL_TRANSPORT": "tcp", "PYCOLL_INTERFACE": "lo"}


@over_ranks(Start("shm", 2, "device_buckets", **NETWORK, **on_device(seed=1, torch=1)))
@pytest.mark.extended
def test_between_machines(start, case):
    start.check(case)
