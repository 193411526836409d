"""What operations on a device's arrays promise beside their results: their place among the work of streams."""

import time
from typing import Any

import numpy as np
from cuda_stand_in.arrays import TO_HOST, DeviceArray, Stream
from cuda_stand_in.runtime import call
from support.cases import NEXT, PREV, RANK, SIZE, Cases, comm, ramp, total

import pycoll
from pycoll import _core

COUNTS = (1, 1009, 300_000)  # the last takes several segments

CASES = Cases()
case = CASES.add


def late(stream: Stream) -> None:
    """What the stream is given next is done when the host is far ahead."""
    stream.call(lambda: time.sleep(0.01))


def new(count: int, stream: Any, rank: int = RANK) -> DeviceArray:
    """Written by the stream, some time."""
    x = DeviceArray(np.full(count, -1.0), stream=stream)
    late(stream)
    x.set(ramp(rank, count))
    return x


@case
def behind_and_ahead_of_the_callers_stream() -> None:
    stream = Stream()
    for count in COUNTS:
        x, y = new(count, stream), DeviceArray(np.zeros(count), stream=stream)
        comm.allreduce(x, out=y)
        x.set(7)
        assert np.array_equal(y.get(), total(count)), count
        late(stream)
        y.set(ramp(RANK, count))
        comm.allreduce(y)
        comm.broadcast(y, 0)
        assert np.array_equal(y.get(), total(count)), count


@case
def of_two_streams() -> None:
    one, other = Stream(), Stream()
    for count in COUNTS:
        x, y = new(count, one), new(count, other)
        comm.allreduce(x, out=y)
        x.set(7)
        assert np.array_equal(y.get(), total(count)), count


@case
def without_waiting() -> None:
    stream = Stream()
    for count in COUNTS:
        arrays = [new(count, stream) for _ in range(4)]
        works = [comm.allreduce(x, wait=False) for x in arrays]
        for x, work in zip(arrays, works, strict=True):
            work.wait()
            assert np.array_equal(x.get(), total(count)), count
        del arrays, works, x, work


@case
def kept_by_nobody_else() -> None:
    stream = Stream()
    for count in COUNTS:
        for _ in range(4):
            comm.allreduce(new(count, stream), wait=False)  # nobody else has the array, nor the operation
        work = comm.allreduce(new(count, stream), wait=False)
        work.synchronize()


class OfNoStream:
    """An array that is ready now, and read by anybody as soon as the call has returned."""

    def __init__(self, x: DeviceArray) -> None:
        self.__cuda_array_interface__ = x.__cuda_array_interface__ | {"stream": None}


@case
def without_a_stream() -> None:
    for count in COUNTS:
        x = new(count, Stream())
        x.stream.synchronize()
        comm.allreduce(OfNoStream(x))
        assert np.array_equal(x.on(Stream()).get(), total(count)), count
        comm.allreduce(OfNoStream(x), wait=False).wait()
        assert np.array_equal(x.on(Stream()).get(), SIZE * total(count)), count


@case
def several_arrays() -> None:
    stream = Stream()
    arrays = [new(count, stream) for count in COUNTS]
    comm.allreduce(arrays)
    for x, count in zip(arrays, COUNTS, strict=True):
        assert np.array_equal(x.get(), total(count)), count


@case
def compressed() -> None:
    stream = Stream()
    for count in COUNTS:
        x = DeviceArray(np.zeros(count, np.float32), stream=stream)
        late(stream)
        x.set(RANK + 1)
        comm.allreduce(x, codec=pycoll.Identity())
        y = x.get()
        x.set(0)
        assert (y == SIZE * (SIZE + 1) / 2).all(), count


@case
def messages() -> None:
    if SIZE == 1:
        return
    stream, other = Stream(), Stream()
    for count in COUNTS:
        for _ in range(3):
            x, y = new(count, stream), new(count, other, 77)
            comm.sendrecv(x, NEXT, y, PREV)
            x.set(7)
            assert np.array_equal(y.get(), ramp(PREV, count)), count
            x, y = new(count, stream), new(count, other, 77)
            sending = comm.send(x, NEXT, wait=False)
            comm.recv(y, PREV)
            late(other)
            assert np.array_equal(y.get(), ramp(PREV, count)), count
            sending.wait()
            x.set(7)
            receiving = comm.recv(y, PREV, wait=False)
            comm.send(x, NEXT)
            receiving.wait()
            assert (y.get() == 7).all(), count


@case
def with_pinned_memory_that_is_used_again() -> None:
    """What lies in the host's memory is copied to the device before the next message comes to lie there."""
    stream = Stream()
    for i in range(20):
        x, y, z = (DeviceArray(np.full(1009, RANK + i, np.float32), stream=stream) for _ in range(3))
        sending = [comm.send(np.full(1009, -1 - j, np.float32), NEXT, wait=False) for j in range(2)]
        comm.allreduce(x, codec=pycoll.Identity())
        comm.recv(y, PREV)
        comm.recv(z, PREV)
        for each in sending:
            each.wait()
        assert (x.get() == sum(rank + i for rank in range(SIZE))).all()
        assert (y.get() == -1).all() and (z.get() == -2).all()


@case
def memory_for_peers_is_zero_at_once() -> None:
    comm.allreduce(DeviceArray(np.zeros(1)))  # the first use of a device
    stream, seen = Stream(), np.empty(1009)
    for _ in range(10):
        memory = _core.PeerMemory(0, seen.nbytes)
        call("cudaMemcpyAsync", seen.ctypes.data, memory.address, seen.nbytes, TO_HOST, stream.handle)
        assert not seen.any()


@case
def memory_of_peers_that_all_have_dropped() -> None:
    """The next comm.empty() takes it back, once the device is done with it."""
    for _ in range(3):
        stream = Stream()
        x = DeviceArray.of(comm.empty(300_000, np.float32, device="cuda"), stream)
        stream.call(lambda: time.sleep(0.2))
        comm.allreduce(x)
        del x
        comm.barrier()
        comm.empty(10, np.float32, device="cuda")
