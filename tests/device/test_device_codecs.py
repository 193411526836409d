"""Collectives with a codec on a CUDA device's arrays: the host's bits, in the result and in the residuals."""

import numpy as np
import pytest
from support.devices import why_none

import pycoll
from pycoll import (
    Cast,
    Chain,
    Feedback,
    Identity,
    Int4,
    Int8,
    InvalidArgument,
    RandomK,
    SharedScale,
    Sign,
    TopK,
    loopback,
)

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(bool(why_none()), reason=why_none())]

CODECS = {
    "identity": Identity(),
    "bf16": Cast(),
    "int8": Int8(),
    "int8-stochastic": Int8(block=64, rounding="stochastic", seed=3),
    "int4": Int4(),
    "sign": Sign(),
    "topk": TopK(0.05),
    "topk-exact-int8": Chain(TopK(0.05, exact=True), Int8()),
    "int2": pycoll.Int2(),
    "elias": pycoll.Elias(),
    "tiles": pycoll.TileTopK(0.03),
    "tiles-through-owners": pycoll.TileTopK(1.0, values="fp32"),
    "randomk": RandomK(0.05, seed=9),
    "shared-8": SharedScale(8),
    "shared-16": SharedScale(16, block=100),
}


def normal(rank, count):
    return np.random.default_rng([rank, count]).standard_normal(count).astype(np.float32)


def reduced(codec, count, place, *, wait=True, on_host=False):
    """Of each of two ranks, after two steps: the result and the residual."""

    def use(comm):
        residual = (np.array if on_host else place)(np.zeros(count, np.float32))
        feedback = Feedback(residual=residual)
        for step in range(2):
            x = place(normal(2 * step + comm.rank, count))
            work = comm.allreduce(x, "avg", codec=codec, feedback=feedback, wait=wait)
            if not wait:
                work.wait()
        return [each.get() if hasattr(each, "get") else each for each in (x, residual)]

    return loopback.run(2, use, timeout=60)


def same_bits(got, wanted):
    pairs = [pair for ranks in zip(got, wanted, strict=True) for pair in zip(*ranks, strict=True)]
    return all(np.array_equal(a.view(np.uint32), b.view(np.uint32)) for a, b in pairs)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.extended] * (name in ("int8", "int4", "elias"))) for name in CODECS]
)
@pytest.mark.slow
def test_the_bits_are_those_of_the_host(name):
    from cuda_stand_in.arrays import DeviceArray, Stream

    codec = CODECS[name]
    for count in (0, 3, 40_001):
        wanted = reduced(codec, count, np.array)
        assert same_bits(reduced(codec, count, lambda x: DeviceArray(x, stream=Stream())), wanted)
    assert same_bits(reduced(codec, count, DeviceArray, wait=False), wanted)
    assert same_bits(reduced(codec, count, DeviceArray, on_host=True), wanted)


@pytest.mark.parametrize("name", ["int8-stochastic", "int4", "topk", "randomk"])
def test_chunks_have_the_bits_of_the_host(name):
    from cuda_stand_in.arrays import DeviceArray

    def results(place, counts, dtype):
        def use(comm):
            residuals = [place(np.zeros(count, np.float32)) for count in (sum(counts), counts[comm.rank])]
            x, own, out = (
                place(normal(comm.rank, n).astype(dtype)) for n in (sum(counts), counts[comm.rank], sum(counts))
            )
            scattered, gathered = ({"codec": CODECS[name], "feedback": Feedback(residual=each)} for each in residuals)
            for _ in range(2):
                comm.reduce_scatter(x, own, "avg", counts=counts, **scattered)
                comm.allgather(own, out, counts=counts, wait=False, **gathered).wait()
            return [(each.get() if hasattr(each, "get") else each).astype(np.float32) for each in (out, *residuals)]

        return loopback.run(2, use, timeout=60)

    for case in (([1001, 3000], np.float32), ([0, 300], np.float16)):
        assert same_bits(results(DeviceArray, *case), results(np.array, *case))


def test_a_residual_on_a_device_is_not_for_arrays_of_the_host():
    from cuda_stand_in.arrays import DeviceArray

    feedback = Feedback(residual=DeviceArray(np.zeros(9, np.float32)))
    with (
        pycoll.init() as comm,
        pytest.raises(InvalidArgument, match="a residual in CUDA device 0 for an array in host"),
    ):
        comm.allreduce(np.zeros(9, np.float32), codec=Int8(), feedback=feedback)
