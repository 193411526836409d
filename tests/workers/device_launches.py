"""What collectives ask of the stand-in: how many calls, and how many time slices."""

import os
import threading
import time
from collections import Counter
from functools import partial

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from cuda_stand_in.graphs import Graph
from support.cases import RANK, SIZE, Cases, comm
from support.cuda_calls import calls_of_collectives
from support.waiting import DEADLINE

import pycoll

CASES = Cases()
case = CASES.add

MIB = (1, 25, 250) if os.environ.get("PYCOLL_TEST_FULL") else (1, 9)
# They ask or change what the runtime keeps for the calling thread, and give a device nothing to do.
LOCAL = {"cudaGetDevice", "cudaPointerGetAttributes", "cudaStreamGetCaptureInfo", "cudaThreadExchangeStreamCaptureMode"}


@case
def an_allreduce_is_one_kernel():
    device = RANK % int(os.environ["STAND_IN_DEVICES"])
    runtime.call("cudaSetDevice", device)
    stream, counts = Stream(), []
    for mib in (1, *MIB):  # The first one sets up.
        x = DeviceArray(np.ones(mib << 18, np.float32), device, stream=stream)
        if RANK == 0 and len(counts) == 1:
            time.sleep(0.2)  # The counts do not depend on whether a peer is late.
        counts.append(Counter(calls_of_collectives(comm, lambda x=x: comm.allreduce(x))))
        assert (x.get() == SIZE).all()
    print(f"calls at {MIB[-1]} MiB: {dict(counts[-1])}")
    assert all(each == counts[1] for each in counts[2:]), counts
    assert counts[1]["cudaLaunchKernel"] == 1
    assert sum(count for name, count in counts[1].items() if name not in LOCAL) <= 8, counts[1]


@case
def codecs_only_enqueue():
    """The kernels of an allreduce, a reduce-scatter and an allgather are the same for any number of ranks."""
    runtime.call("cudaSetDevice", RANK)
    stream = Stream()
    for codec, count, dtype, kernels in (
        (pycoll.Int8(), 200_000, np.float32, (4, 2, 2)),
        (pycoll.Int4(), 800, np.float16, (4, 2, 2)),
        (pycoll.TopK(0.01), 800, np.float32, (14, 5, 5)),
        (pycoll.TileTopK(0.03), 800, np.float32, (3, 3, 3)),
    ):
        x, residual = (DeviceArray(np.ones(count, each), RANK, stream) for each in (dtype, np.float32))
        own = DeviceArray(np.ones(count // SIZE, dtype), RANK, stream)
        whole, part = (pycoll.Feedback(residual=each) for each in (residual, residual[: count // SIZE]))
        calls = [
            partial(comm.allreduce, x, "avg", codec=codec, feedback=whole),
            partial(comm.reduce_scatter, x, own, "avg", codec=codec, feedback=whole),
            partial(comm.allgather, own, x, codec=codec, feedback=part),
        ]
        for call in calls:
            call()
        free = threading.Event()
        stream.call(partial(free.wait, DEADLINE))
        counts = [Counter(calls_of_collectives(comm, call)) for call in calls]
        assert not stream.is_done()
        free.set()
        stream.synchronize()
        assert tuple(each["cudaLaunchKernel"] for each in counts) == kernels, (codec, counts)
        assert not [name for each in counts for name in each if "Memcpy" in name or "alloc" in name.lower()], counts


@case
def no_kernel_waits_for_a_rank_whose_turn_it_takes():
    stream = Stream()
    arrays = [DeviceArray(np.ones(count, np.float32), stream=stream) for count in (10, 100_000)]
    arrays.append(DeviceArray.of(comm.empty(100_000, np.float32, device="cuda"), stream))
    for x in arrays:
        comm.allreduce(x)
    before = runtime.spent_slices()
    for x in arrays * 3:
        x.set(1)
        assert (comm.allreduce(x).get() == SIZE).all()
    assert runtime.spent_slices() == before
    # A graph has no host to wait for it, so the first rank's kernel spends its slices until the others launch theirs.
    graph = Graph(stream, lambda: comm.allreduce(arrays[0]))
    if RANK == 0:
        graph.launch(stream)
        end = time.monotonic() + 20
        while runtime.spent_slices() == before:
            assert time.monotonic() < end
            time.sleep(0.001)
    comm.barrier()
    if RANK != 0:
        graph.launch(stream)
    assert (arrays[0].get() == SIZE**2).all()
