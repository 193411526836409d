"""A device that is stuck until after a call has raised still runs that call's work, whose memory must last so long.

The mock ends a rank whose streams touch memory that is gone. Each failure gives the device some seconds, so all calls
fail side by side, each in a group and a thread of its own.
"""

import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from support.launch import run_group
from support.waiting import DEADLINE

import pycoll

pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="it holds up the stand-in"),
]
COUNT, SHORT_TIMEOUT = 20_000, 1.0
# A call and the end of its group give up in this time. A group that has no work left waits in cudaFree() instead.
STUCK_SECONDS = 16
CODECS = ("fp16", "bf16", "e5m2", "int8", "int4", "int2", "sign", "elias:2", "shared")
CODECS += ("topk:0.01", "topk:0.01+int8", "randomk:0.1", "tiles:0.06")


def allreduce(group, x, out, residual, **how):
    return group.allreduce(x, feedback=pycoll.Feedback(residual=residual) if how.get("codec") else None, **how)


CALLS = {
    **{codec: partial(allreduce, codec=codec) for codec in CODECS},
    **{algo: partial(allreduce, algo=algo) for algo in ("ring", "tree")},
    "encoded tree": partial(allreduce, codec="int8", algo="tree"),
    "list": lambda group, x, out, _, **how: group.allreduce([x, out], **how),
    "allgather": lambda group, x, out, _, **how: group.allgather(x, out, **how),
    "sparse allgather": lambda group, x, out, _, **how: group.allgather(x, out, codec="topk:0.01", **how),
    "reduce_scatter": lambda group, x, out, _, **how: group.reduce_scatter(out, x, **how),
    "alltoall": lambda group, x, _, other, **how: group.alltoall(x, other, **how),
    "broadcast": lambda group, x, *_, **how: group.broadcast(x, root=0, **how),
    "reduce": lambda group, x, *_, **how: group.reduce(x, root=0, **how),
    "sendrecv": lambda group, x, _, other, **how: group.sendrecv(x, 1 - group.rank, other, 1 - group.rank, **how),
    "message": lambda group, x, *_, **how: group.recv(x, 0, **how) if group.rank else group.send(x, 1, **how),
}


class Caller:
    def __init__(self, comm, call):
        self._group, self._call, self._stream, self._device = comm.dup(), call, Stream(), comm.rank
        self._arrays = [DeviceArray(np.ones(n * COUNT, np.float32), comm.rank, self._stream) for n in (1, 2, 1)]
        self.references = [weakref.ref(each) for each in self._arrays]
        call(self._group, *self._arrays)
        self._stream.synchronize()

    def give_up(self, free, *, is_blocking):
        """Makes the call on a stream that waits for `free`, and drops the arrays and the group."""
        runtime.call("cudaSetDevice", self._device)
        group, arrays, self._group, self._arrays = self._group, self._arrays, None, None
        self._stream.call(partial(free.wait, DEADLINE))
        group.timeout = SHORT_TIMEOUT
        with suppress(pycoll.Timeout, pycoll.PeerFailed):  # A call that only enqueues kernels does not raise.
            work = self._call(group, *arrays, wait=is_blocking)
            if not is_blocking:
                work.synchronize(SHORT_TIMEOUT)
        group.close()


@pytest.mark.parametrize("transport", ["tcp", "shm"])
@pytest.mark.extended
def test_queued_work_finds_its_memory_after_a_timeout(transport):
    def rank(comm):
        runtime.forget()
        runtime.configure(devices=2, seed=0)
        runtime.call("cudaSetDevice", comm.rank)
        callers = [(Caller(comm, call), is_blocking) for call in CALLS.values() for is_blocking in (True, False)]
        free = threading.Event()
        with ThreadPoolExecutor(len(callers)) as threads:
            ends = [threads.submit(caller.give_up, free, is_blocking=is_blocking) for caller, is_blocking in callers]
            wait(ends, STUCK_SECONDS)
            free.set()
        for end in ends:
            end.result()
        runtime.call("cudaDeviceSynchronize")
        comm.timeout = DEADLINE
        assert (comm.allreduce(DeviceArray(np.ones(4), comm.rank)).get() == 2).all()
        gc.collect()
        assert not any(reference() for caller, _ in callers for reference in caller.references)

    run_group(2, rank, STUCK_SECONDS + DEADLINE, transport=transport)
