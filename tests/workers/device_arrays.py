"""What is different where arrays are a CUDA device's: streams, their order, memory that peers reach, messages."""

import numpy as np
from cuda_stand_in.arrays import DeviceArray, Stream
from support.cases import NEXT, PREV, RANK, SIZE, Cases, comm, raises, ramp, total
from support.devices import to_device, to_host

import pycoll
from pycoll import Int8, InvalidArgument, MismatchError

F = np.float32
CASES = Cases()
case = CASES.add


@case
def the_callers_stream_goes_first_and_waits():
    stream, other = Stream(), Stream()
    for turn in range(20):
        x = DeviceArray(ramp(RANK + turn, 5000, F), stream=stream)  # its elements are still on their way
        assert comm.allreduce(x) is x
        wanted = total(5000, F) + turn * SIZE
        y = DeviceArray(ramp(RANK, 5000, F), stream=other)
        comm.allreduce(x, out=y)  # of two streams
        np.testing.assert_array_equal(y.get(), wanted * SIZE)
        np.testing.assert_array_equal(x.get(), wanted)


@case
def works():
    arrays = [to_device(ramp(RANK + i, 3000, F)) for i in range(10)]
    under_way = [comm.allreduce(x, wait=False) for x in arrays]
    for i, work in enumerate(under_way):
        assert work.result() is arrays[i]
        np.testing.assert_array_equal(to_host(arrays[i]), total(3000, F) + i * SIZE)
    work = comm.allreduce(to_device(ramp(RANK, 100_000, F)), wait=False)  # nobody else has the array
    work.synchronize(20)
    assert work.done() and work.exception() is None
    np.testing.assert_array_equal(to_host(work.result()), total(100_000, F))


@case
def lists():
    arrays = [to_device(ramp(RANK, count)) for count in (7, 0, 300)]
    assert comm.allreduce(arrays) is arrays
    for x, count in zip(arrays, (7, 0, 300), strict=True):
        np.testing.assert_array_equal(to_host(x), total(count))


@case
def symmetric_memory():
    """Of each size that takes a way of its own, beside arrays that peers do not reach."""
    for count in (10, 3000, 100_003):
        x, own = comm.empty(count, F, device="cuda"), to_device(ramp(RANK, count, F))
        private = to_device(np.zeros(count, F))
        np.testing.assert_array_equal(to_host(comm.allreduce(x, out=private)), 0)  # it begins as zeros
        comm.allreduce(own, out=x)
        np.testing.assert_array_equal(to_host(comm.broadcast(x, root=SIZE - 1)), total(count, F))
        comm.allreduce(x)
        np.testing.assert_array_equal(to_host(comm.allreduce(x, "max", out=private)), total(count, F) * SIZE)
        del x


@case
def messages():
    x, got = to_device(ramp(RANK, 70_000, F)), to_device(np.zeros(70_000, F))
    if SIZE == 1:
        return
    comm.sendrecv(x, NEXT, out=got, source=PREV)
    np.testing.assert_array_equal(to_host(got), ramp(PREV, 70_000, F))
    coming = comm.recv(got, PREV, wait=False)
    comm.send(ramp(RANK + 3, 70_000, F), NEXT)  # of the host, to a device
    coming.synchronize()
    assert coming.source == PREV
    np.testing.assert_array_equal(to_host(got), ramp(PREV + 3, 70_000, F))


@case
def codecs():
    for codec in (Int8(), pycoll.TopK(0.1), pycoll.Cast(), pycoll.SharedScale(), pycoll.RandomK(0.3)):
        host = np.random.default_rng(RANK).standard_normal(20_011).astype(F)
        x = to_device(host)
        comm.allreduce(x, "avg", codec=codec, step=3)
        np.testing.assert_array_equal(to_host(x), comm.allreduce(host, "avg", codec=codec, step=3), str(codec))


@case
def arrays_in_different_places():
    x, host = to_device(np.ones(4, F)), np.ones(4, F)
    text = raises(InvalidArgument, "wanted all in one place", lambda: comm.allreduce(x, out=host))
    assert "CUDA device 0" in text and "host memory" in text
    raises(InvalidArgument, "wanted all in one place", lambda: comm.allreduce([x, host]))
    if SIZE > 1:
        text = raises(MismatchError, "on a CUDA device", lambda: comm.allreduce(x if RANK == 0 else host))
        assert text.startswith("rank 0 called allreduce") or SIZE == 2, text
    raises(InvalidArgument, "wanted", lambda: comm.empty(3, device="tpu"))
    raises(pycoll.Error, "", lambda: comm.empty(3, device="cuda:99" if RANK == 0 else "cuda"))  # on all ranks
    np.testing.assert_array_equal(to_host(comm.allreduce(x)), SIZE)  # and on it goes
