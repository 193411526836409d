"""Collectives of several communicators do not block each other on a device that runs one kernel after the other."""

import functools
import multiprocessing
import os
from concurrent.futures import ThreadPoolExecutor

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from support.launch import run_group

import pycoll
from pycoll.runtime.bootstrap import group as bootstrap

pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="its driver is the stand-in's"),
]
ROUNDS = 24
SHORT, LONG = 100, 40_000  # elements: in one shot, and in a pipeline


def on_ranks(size, body):
    """Each rank has a device of its own, with one hardware queue, which loads kernels lazily."""

    def begin(comm):
        os.environ["PYCOLL_NCCL"] = str(cuda_stand_in.NCCL)
        runtime.forget()
        runtime.configure(devices=size, one_queue=1, lazy=1, seed=comm.rank + 1)
        runtime.call("cudaSetDevice", comm.rank)
        body(comm)

    run_group(size, begin)


def ones(comm, count=SHORT):
    return DeviceArray(np.ones(count), comm.rank, Stream())


def add_at_once(comm, calls):
    """calls: the communicator and the algorithm of each allreduce, in the order in which this rank makes them."""
    arrays = [(group, algo, ones(comm, count)) for count in [SHORT] * ROUNDS + [LONG] * 2 for group, algo in calls]
    for work in [group.allreduce(x, algo=algo, wait=False) for group, algo, x in arrays]:
        work.synchronize()
    for group, _, x in arrays:
        assert (x.get() == group.size).all()


def test_the_stand_in_runs_all_streams_in_the_order_of_the_calls():
    def body(comm):
        streams, ran = [Stream() for _ in range(4)], []
        for number in range(40):
            streams[number % 4].call(lambda number=number: ran.append(number))
        streams[-1].synchronize()
        assert ran == list(range(40))

    on_ranks(1, body)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("algos", "order"),
    [
        (("direct", "direct"), "same"),
        (("direct", "direct"), "opposite"),
        (("nccl", "nccl"), "opposite"),
        (("direct", "nccl"), "opposite"),
        (("direct", "ring"), "opposite"),
    ],
)
def test_asynchronous_calls_on_two_communicators(algos, order):
    def body(comm):
        calls = list(zip((comm, comm.dup()), algos, strict=True))
        add_at_once(comm, calls[::-1] if order == "opposite" and comm.rank else calls)

    on_ranks(3, body)


@pytest.mark.slow
def test_allreduces_over_two_nodes(monkeypatch):
    here, numbers = bootstrap.node_key(), multiprocessing.SimpleQueue()
    for rank in range(4):
        numbers.put(rank // 2)
    monkeypatch.setattr(bootstrap, "node_key", functools.cache(lambda: f"{here} {numbers.get()}"))

    def body(comm):
        add_at_once(comm, [(comm, "hierarchical"), (comm.dup(), "hierarchical")])

    on_ranks(4, body)


@pytest.mark.slow
def test_communicators_with_different_members():
    """Rows and columns of a grid, as in tensor and data parallelism, called so that each rank waits for the next."""

    def body(comm):
        calls = [(comm.split(comm.rank // 2), "direct"), (comm.split(comm.rank % 2), "direct")]
        add_at_once(comm, calls if comm.rank in (0, 3) else calls[::-1])

    on_ranks(4, body)


def test_threads_that_each_have_a_communicator():
    def body(comm):
        def drive(group):
            runtime.call("cudaSetDevice", comm.rank)
            x = ones(comm)
            for _ in range(ROUNDS):
                group.allreduce(x)
            assert (x.get() == 2**ROUNDS).all()

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(drive, (comm, comm.dup())))

    on_ranks(2, body)


def test_a_launch_that_fails_passes_its_turn_on():
    def body(comm):
        failing, x = comm.dup(), ones(comm)
        failing.allreduce(x)
        assert (x.get() == 2).all()
        comm.barrier()
        runtime.configure(fail="cudaLaunchKernel:1")
        with pytest.raises((pycoll.DeviceError, pycoll.TransportError), match="cuda"):
            failing.allreduce(ones(comm))
        runtime.configure(fail="")
        comm.allreduce(x)
        assert (x.get() == 4).all()

    on_ranks(2, body)


def test_a_call_that_a_peer_has_not_made_yet_holds_up_no_other():
    def body(comm):
        other, x, y = comm.dup(), ones(comm), ones(comm)
        early = comm.allreduce(x, wait=False) if comm.rank == 0 else None
        other.allreduce(y)
        assert (y.get() == 2).all()
        (early or comm.allreduce(x, wait=False)).synchronize()
        assert (x.get() == 2).all()

    on_ranks(2, body)
