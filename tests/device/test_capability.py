"""GPUs before compute capability 8.0 lack three instructions, and give the same bytes without them.

test_device_training.py trains on a T4, and test_device_trials.py has a GPU that is too old.
"""

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray
from support.launch import run_group

import pycoll
from pycoll.codec import encode, most_bytes

pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())
# Between them, they reach the warp's maximum and sum in quantizers, checksums, top-k and tiles.
CODECS = [
    pycoll.Int8(),
    pycoll.Fp8("e5m2", block=4096),
    pycoll.TopK(0.05, values="int8"),
    pycoll.TileTopK(0.03),
]


def begin(comm, capability):
    runtime.forget()
    runtime.configure(capability=capability, devices=2)
    runtime.call("cudaSetDevice", comm.rank)


def test_a_t4_has_kernels():
    def body(comm):
        from pycoll import _cuda

        begin(comm, 75)
        assert _cuda.why_no_kernels(comm.rank) == ""
        assert comm.allreduce(DeviceArray(np.ones(3), comm.rank)).get().tolist() == [2, 2, 2]

    run_group(2, body)


@pytest.mark.parametrize("capability", [70, 80])
def test_both_sides_of_the_kernels_branch_give_the_bytes_of_the_cpu(capability):
    def body(comm):
        begin(comm, capability)
        x = np.random.default_rng(comm.rank).standard_normal(13_000, np.float32)
        for codec in [*CODECS, pycoll.SharedScale()]:
            total = comm.allreduce(DeviceArray(x, comm.rank), codec=codec).get()
            assert total.tobytes() == comm.allreduce(x.copy(), codec=codec).tobytes(), codec
        x[[5, 4100, 4102, 9000, 12_999]] = -np.nan, np.inf, np.nan, -np.inf, -1e-40
        for codec in CODECS:
            wire, wanted = DeviceArray(np.zeros(most_bytes(codec, len(x)), np.uint8), comm.rank), encode(x, codec)
            encode(DeviceArray(x, comm.rank), codec, wire=wire)
            assert wire.get()[: len(wanted)].tobytes() == bytes(wanted), codec

    run_group(2, body)
