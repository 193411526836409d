"""A driver whose calls block, or all fail, neither hides a death nor ends the process."""

import ctypes
import gc
import os
import signal
import threading
import time

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from support.launch import run_group
from support.waiting import NEVER, Flags

import pycoll

pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="its driver is the stand-in's"),
]


def begin(comm, algo="direct", **settings):
    """An array on a device of the rank's own, which has been in one operation."""
    os.environ["PYCOLL_NCCL"] = str(cuda_stand_in.NCCL)
    runtime.forget()
    runtime.configure(devices=2, **settings)
    runtime.call("cudaSetDevice", comm.rank)
    x = DeviceArray(np.ones(100), comm.rank, Stream())
    comm.allreduce(x, algo=algo)
    assert (x.get() == 2).all()
    return x


def succeed(body):
    run_group(2, body, op_timeout=NEVER)


@pytest.mark.parametrize(
    ("algo", "launches", "calls"),
    [
        pytest.param("direct", 4, 2, id="a launch blocks"),
        pytest.param("direct", 1, 1, id="the record behind the first launch blocks"),
        pytest.param("nccl", 1, 1, id="the record behind NCCL's launch blocks"),
    ],
)
def test_a_death_ends_a_call_that_a_full_queue_has_blocked(algo, launches, calls):
    returned = Flags()

    def body(comm):
        x = begin(comm, algo, lazy=1, one_queue=1)
        if comm.rank == 1:
            x.stream.call(lambda: time.sleep(NEVER))
            for _ in range(calls):
                comm.allreduce(x, algo=algo)
            time.sleep(0.1)
            os._exit(returned.is_set(0))
        runtime.configure(launches=launches)
        for _ in range(calls - 1):
            comm.allreduce(x, algo=algo)
        with pytest.raises(pycoll.PeerFailed) as failure:
            comm.allreduce(x, algo=algo)
        returned.set(0)
        assert failure.value.rank == 1
        x.get()  # The stream goes on.

    succeed(body)


def test_close_returns_scratch_memory_to_the_driver():
    def free_bytes():
        return runtime.get("cudaMemGetInfo", ctypes.c_size_t, ctypes.byref(ctypes.c_size_t()))

    def body(comm):
        x = begin(comm)
        y = DeviceArray(np.ones(20_000, np.float16), comm.rank, x.stream)
        before = free_bytes()
        comm.allreduce(y, codec=pycoll.Int8())
        y.get()
        assert free_bytes() < before
        comm.close()
        assert free_bytes() >= before

    succeed(body)


def test_ctrl_c_reaches_a_host_that_is_far_ahead_of_its_device():
    interrupted, made = Flags(), []

    def interrupt_when_calls_stop():
        seen = 0
        while not made or len(made) > seen:
            seen = len(made)
            time.sleep(0.2)
        os.kill(os.getpid(), signal.SIGINT)

    def call_for_ever(comm, x):
        while True:
            made.append(comm.allreduce(x))

    def body(comm):
        x = begin(comm, launches=1 << 20 if comm.rank else 1024)
        if comm.rank == 1:
            x.stream.call(lambda: (interrupted.wait(0), os._exit(0)))
            with pytest.raises(pycoll.PeerFailed):
                call_for_ever(comm, x)
            time.sleep(NEVER)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Thread(target=interrupt_when_calls_stop).start()
        with pytest.raises(KeyboardInterrupt):
            call_for_ever(comm, x)
        interrupted.set(0)

    succeed(body)


def test_no_kernel_is_loaded_behind_one_that_waits():
    enqueued = Flags()

    def body(comm):
        x = begin(comm, lazy=1)
        others = [DeviceArray(np.ones(count, kind), comm.rank, x.stream) for count, kind in ((9, "i4"), (70_000, "f4"))]
        if comm.rank == 1:
            x.stream.call(lambda: enqueued.wait(0))
        for array in (x, *others):
            comm.allreduce(array)
        enqueued.set(comm.rank)
        assert all((array.get() == 2).all() for array in others)

    succeed(body)


@pytest.mark.parametrize("algo", ["direct", "nccl"])
@pytest.mark.parametrize("end", ["closed", "dropped"])
def test_a_lost_context_does_not_abort_the_process(algo, end):
    def body(comm):
        group = comm.dup()
        x = begin(group, algo)
        shared = group.empty(100, np.float32, device=f"cuda:{comm.rank}")
        comm.barrier()
        runtime.configure(fail="kernel:1")
        # A rank that finds the loss before its next call has begun tells nobody, and the other one sees it leave.
        with pytest.raises(pycoll.Error, match=r"context is lost|left \(its communicator was closed"):
            while True:
                group.allreduce(x, algo="direct")
        del shared
        if end == "closed":
            group.close()
        del group
        gc.collect()

    succeed(body)
