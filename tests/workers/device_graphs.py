"""Collectives that are captured into a CUDA graph, and done again each time it is launched."""

import numpy as np
from cuda_stand_in.arrays import DeviceArray, Stream
from cuda_stand_in.graphs import Graph, capture
from support.cases import RANK, SIZE, Cases, comm, raises, ramp, total

import pycoll
from pycoll import InvalidArgument

F = np.float32
CASES = Cases()
case = CASES.add


@case
def sums_again_and_again() -> None:
    """Short, long, and long where peers reach the array; beside the same outside of graphs."""
    stream = Stream()
    for count, symmetric in ((1, False), (3000, False), (400_001, False), (100_003, True)):
        x, y = DeviceArray(np.zeros(count, F), stream=stream), DeviceArray(np.ones(count, F), stream=stream)
        if symmetric:
            x = DeviceArray.of(comm.empty(count, F, device="cuda"), stream)
        graph = Graph(stream, lambda x=x: comm.allreduce(x))
        for turn in range(5):
            x.set(ramp(RANK + turn, count, F))
            graph.launch(stream)
            if turn % 2:
                comm.allreduce(y)
            graph.launch(stream)
            np.testing.assert_array_equal(x.get(), (total(count, F) + turn * SIZE) * SIZE, f"{count}, {turn}")
        np.testing.assert_array_equal(y.get(), SIZE**2)


@case
def after_a_warm_up() -> None:
    """The same call outside of a graph may have taken an algorithm that needs the host."""
    stream = Stream()
    x = comm.allreduce(DeviceArray(np.ones(3000, F), stream=stream))
    Graph(stream, lambda: comm.allreduce(x)).launch(stream)
    np.testing.assert_array_equal(x.get(), SIZE**2)


@case
def beside_operations_that_are_still_read() -> None:
    """A graph takes the halves of the inboxes in turn with the operations before and after it."""
    stream, count = Stream(), 100_000
    x, y = (DeviceArray(np.zeros(count, F), stream=stream) for _ in range(2))
    graph = Graph(stream, lambda: comm.allreduce(x))
    for turn in range(12):
        x.set(turn)
        y.set(turn + 1)
        comm.allreduce(y)
        graph.launch(stream)
        assert (y.get() == SIZE * (turn + 1)).all(), turn
        assert (x.get() == SIZE * turn).all(), turn


@case
def several_operations_in_one_graph() -> None:
    stream, count = Stream(), 3000
    x, all_of_them = (
        DeviceArray(np.zeros(count, F), stream=stream),
        DeviceArray(np.zeros((SIZE, count), F), stream=stream),
    )
    chunk, most = DeviceArray(np.zeros(count, F), stream=stream), DeviceArray(np.zeros(count, np.int16), stream=stream)

    def step() -> None:
        comm.allgather(x, out=all_of_them)
        comm.reduce_scatter(all_of_them, out=chunk)
        comm.broadcast(chunk, SIZE - 1)
        comm.allreduce(most, "max", wait=False).wait()  # of a type without a kernel for it all

    graph = Graph(stream, step)
    for turn in range(4):
        x.set(ramp(RANK + turn, count, F))
        most.set(RANK + turn)
        graph.launch(stream)
        for rank, row in enumerate(all_of_them.get()):
            np.testing.assert_array_equal(row, ramp(rank + turn, count, F))
        np.testing.assert_array_equal(chunk.get(), ramp(SIZE - 1 + turn, count, F) * SIZE)
        np.testing.assert_array_equal(most.get(), SIZE - 1 + turn)


@case
def what_needs_the_host_is_refused() -> None:
    stream = Stream()
    x, y = (DeviceArray(np.ones(10, F), stream=stream) for _ in range(2))
    with capture(stream):
        for wrong in (
            lambda: comm.allreduce(x, codec=pycoll.Int8()),
            lambda: comm.allreduce(x, algo="ring"),
            lambda: comm.allreduce([x, y]),
            lambda: comm.allreduce(x, "premul_sum", factor=0.5),
        ):
            raises(InvalidArgument, "while a CUDA graph is captured", wrong)
    np.testing.assert_array_equal(comm.allreduce(x).get(), SIZE)
