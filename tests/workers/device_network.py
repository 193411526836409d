"""What a bucket asks of the device between two machines, counted on the stand-in."""

import os
from collections import Counter

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from numpy.testing import assert_array_equal
from support.cases import RANK, Cases, comm
from support.cuda_calls import calls_of_collectives

from pycoll import Feedback, Int8, TileTopK, TopK

CASES = Cases()
case = CASES.add

BUCKET = 25 << 18  # elements
# The stand-in takes seconds for a codec's kernel on a whole bucket.
ENCODED = BUCKET // 8 if os.environ.get("PYCOLL_TEST_QUICK") == "1" else BUCKET


def second_call(count, **how):
    """The runtime's calls in an all-reduce after the first. It must give the host's bits, and not allocate."""
    runtime.call("cudaSetDevice", RANK)
    stream = Stream()
    residual = np.zeros(count, np.float32)
    on_device = DeviceArray(residual, RANK, stream)
    feedbacks = [{"feedback": Feedback(residual=each)} if "codec" in how else {} for each in (residual, on_device)]
    for step in range(2):
        x = np.random.default_rng([RANK, step]).standard_normal(count, np.float32)
        y = DeviceArray(x, RANK, stream)
        comm.allreduce(x, "avg", **how, **feedbacks[0])
        calls = Counter(calls_of_collectives(comm, lambda y=y: comm.allreduce(y, "avg", **how, **feedbacks[1])))
        assert_array_equal(y.get(), x)
    assert_array_equal(on_device.get(), residual)
    assert not [name for name in calls if "alloc" in name.lower() or "Register" in name], calls
    print(how, {name: calls[name] for name in ("cudaLaunchKernel", "cudaMemsetAsync", "cudaMemcpyAsync")})
    return calls


@case
def codecs_use_the_fused_kernels():
    for codec, count, kernels in ((Int8(), ENCODED, 5), (TileTopK(0.03), 20_000, 2)):
        calls = second_call(count, codec=codec)
        assert (calls["cudaLaunchKernel"], calls["cudaMemsetAsync"]) == (kernels, 0), calls


@case
def top_k_copies_its_selection_once():
    calls = second_call(ENCODED, codec=TopK(0.01, exact=True, values="fp16"))
    assert (calls["cudaLaunchKernel"], calls["cudaMemcpyAsync"]) == (4, 1), calls
    calls = second_call(ENCODED, codec=TopK(0.01))
    assert (calls["cudaLaunchKernel"], calls["cudaMemsetAsync"]) == (4, 2), calls


@case
def the_ring_and_the_tree_take_long_segments():
    for algo in ("ring", "tree"):
        assert second_call(BUCKET, algo=algo)["cudaLaunchKernel"] <= 32
        assert second_call(100_000, algo=algo)["cudaLaunchKernel"] <= 2


@case
def a_sender_may_close_while_the_receivers_device_lags():
    runtime.call("cudaSetDevice", RANK)
    x, group = DeviceArray(np.full(3 << 20, RANK, np.float32), RANK, Stream()), comm.dup()
    runtime.configure(bus=0 if RANK else 5e6)
    group.broadcast(x, root=1)
    group.close()
    runtime.configure(bus=0)
    assert (x.get() == 1).all()
