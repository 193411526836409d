"""Hosts of several GPUs. The mock also counts what crosses PCIe, and the kernels and the memory of a call."""

import ctypes
import os

import cuda_stand_in
import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from numpy.testing import assert_array_equal
from support.cases import RANK, SIZE, Cases, comm, raises, ramp

import pycoll

CASES = Cases()
case = CASES.add
COUNTS = not cuda_stand_in.has_gpu()
counting_case = case if COUNTS else lambda function: function

MIB = 1 << 20
NODES = os.environ.get("NODES", "0").split(",")
IS_SHORT = os.environ.get("PYCOLL_TEST_QUICK") == "1"
BUCKET, LONG = (9 * MIB, 72 * MIB) if IS_SHORT else (25 * MIB, 256 * MIB)
stream = None


def on_device(x):
    global stream
    device = RANK % runtime.get("cudaGetDeviceCount", ctypes.c_int)
    runtime.call("cudaSetDevice", device)
    stream = stream or Stream()
    return DeviceArray(x, device, stream)


def cost_of(call):
    """This rank's kernels, and the bytes that all ranks copy to their devices and from them."""
    runtime.call("cudaDeviceSynchronize")
    before = runtime.launches(), runtime.bus_bytes()
    call()
    runtime.call("cudaDeviceSynchronize")
    return runtime.launches() - before[0], comm.allreduce(np.subtract(runtime.bus_bytes(), before[1]))


def check_crossing(call, nbytes):
    """All ranks together must copy so many bytes to their hosts, and as many back."""
    if COUNTS:
        assert_array_equal(cost_of(call)[1], nbytes)
    else:
        call()


def collectives(group, count, dtype):
    """Each call, and how many times its array has to leave a host."""
    whole, part = on_device(np.ones(count, dtype)), on_device(np.ones(count // SIZE, dtype))
    others = len(set(NODES)) - 1
    return {
        "allreduce": (lambda: group.allreduce(whole, "avg"), 2 * others),
        "allgather": (lambda: group.allgather(part, out=whole), others),
        "reduce_scatter": (lambda: group.reduce_scatter(whole, out=part), others),
        "broadcast": (lambda: group.broadcast(whole, root=1), others),
        "reduce": (lambda: group.reduce(whole, "max", root=1), others),
    }


def neighbour():
    """The ranks of a host pair up."""
    mine = [rank for rank in range(SIZE) if NODES[rank] == NODES[RANK]]
    place = mine.index(RANK) ^ 1
    return mine[place] if place < len(mine) else None


@case
def messages_between_neighbours_stay_on_the_gpus():
    comm.allreduce(on_device(np.ones(3, np.float32)))
    peer = neighbour()
    for count in 70_000, 2 * MIB + 3:
        x, out = on_device(ramp(RANK, count, np.float32)), on_device(np.zeros(count, np.float32))
        check_crossing(lambda x=x, out=out: peer is None or comm.sendrecv(x, peer, out, peer), 0)
        assert peer is None or (out.get() == ramp(peer, count, np.float32)).all()


@case
def long_messages_keep_their_order_and_reach_any_memory():
    """All ranks send first, so the messages have to be buffered."""
    count = MIB + 5
    for distance in 1, SIZE // 2:
        to, source = (RANK + distance) % SIZE, (RANK - distance) % SIZE
        data = [ramp(10 * i, count, np.float32) for i in range(4)]
        comm.send(on_device(data[0] + RANK), to, tag=1)
        sends = [comm.send(x, to, wait=False) for x in (on_device(data[1] + RANK), data[2] + RANK)]
        sends += [comm.send(on_device(x + RANK), to, wait=False) for x in (data[3][:7], data[3])]
        got = [np.zeros(count, np.float32), *(on_device(np.zeros(n, np.float32)) for n in (count, 7, count, count))]
        for x in got[:4]:
            comm.recv(x, source)
        comm.recv(got[4], source, tag=1)
        for x, wanted in zip(got, (data[1], data[2], data[3][:7], data[3], data[0]), strict=True):
            assert_array_equal(x if isinstance(x, np.ndarray) else x.get(), wanted + source)
        for work in sends:
            work.wait()


@case
def a_long_message_of_another_length_is_an_error():
    if (peer := neighbour()) is None:
        return
    x, out = on_device(np.ones(MIB, np.float32)), on_device(np.zeros(MIB + 1, np.float32))
    raises(pycoll.MismatchError, f"f32[{MIB + 1}]", lambda: comm.sendrecv(x, peer, out, peer))
    assert not out.get().any()
    raises(pycoll.InvalidArgument, "overlaps", lambda: comm.sendrecv(x, peer, x, peer))


@counting_case
def only_what_leaves_a_host_crosses_pcie():
    for dtype in np.dtype("float32"), np.dtype("float16"):
        count = BUCKET // dtype.itemsize // SIZE * SIZE
        for name, (call, times) in collectives(comm, count, dtype).items():
            kernels, crossed = cost_of(call)
            shares = crossed / (times * count * dtype.itemsize)
            if RANK == 0:
                print(f"{name}, {dtype}: {kernels} kernels, {shares.max():.3f} times the least bytes")
            assert (shares < 1.01).all() and (kernels <= 32 or len(set(NODES)) > 2), (name, dtype, kernels, shares)


@case
def chunks_for_neighbours_stay_on_the_gpus():
    count = 50_000
    x, out = on_device(ramp(RANK, SIZE * count, np.float32)), on_device(np.zeros(SIZE * count, np.float32))
    own = on_device(np.zeros(count, np.float32))
    pairs, roots = sum(a != b for a in NODES for b in NODES), sum(node != NODES[1] for node in NODES)
    chunks = [ramp(rank, SIZE * count, np.float32).reshape(SIZE, count) for rank in range(SIZE)]
    check_crossing(lambda: comm.alltoall(x, out=out), pairs * own.nbytes)
    assert_array_equal(out.get(), np.concatenate([each[RANK] for each in chunks]))
    check_crossing(lambda: comm.scatter(x if RANK == 1 else None, out=own, root=1), roots * own.nbytes)
    check_crossing(lambda: comm.gather(own, out=out, root=1), roots * own.nbytes)
    assert RANK != 1 or (out.get() == chunks[1].ravel()).all()


@counting_case
def memory_does_not_grow_with_the_array_and_close_frees_it():
    group = comm.dup()
    calls = [call for call, _ in collectives(group, LONG // 2 // SIZE * SIZE, np.float16).values()]
    x = on_device(np.ones(LONG // 4, np.float32))
    calls.append(lambda: group.send(x, SIZE - 1) if RANK == 0 else RANK < SIZE - 1 or group.recv(x, 0))
    runtime.call("cudaDeviceSynchronize")
    before = runtime.memory_bytes()
    runtime.memory_bytes(peak=True)
    for call in calls:
        call()
    most = np.subtract(runtime.memory_bytes(peak=True), before) / MIB
    print(f"rank {RANK} took at most {most[0]:.1f} MiB on its GPU, and pinned {most[1]:.1f} MiB")
    assert (most <= 64).all(), most
    for turn in 0, 1:  # Peer memory goes once all neighbours have closed it, so the last to close frees its own.
        if (RANK == 0) == turn:
            group.close()
        comm.barrier()
    left = np.subtract(runtime.memory_bytes(), before)
    assert left[1] == 0 and (RANK or left[0] <= 0), left
