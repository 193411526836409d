"""comm.broadcast_object, allgather_object, gather_object, scatter_object."""

import threading

import numpy as np
import pytest

import pycoll
from pycoll import loopback


class Unlucky:
    """What cannot be pickled on one rank may still be raised by name on the others."""

    def __reduce__(self):
        raise LookupError("no luck")


@pytest.mark.parametrize("size", [1, 2, 4])
def test_objects_go_where_arrays_would(size):
    def run(comm):
        mine = {"rank": comm.rank, "array": np.arange(1000 * comm.rank), "text": "x" * comm.rank}
        last = comm.size - 1
        got = comm.broadcast_object(mine if comm.rank == last else None, last)
        assert got["rank"] == last and np.array_equal(got["array"], np.arange(1000 * last))
        every = comm.allgather_object(mine)
        assert [(each["rank"], each["array"].size, each["text"]) for each in every] == [
            (rank, 1000 * rank, "x" * rank) for rank in range(comm.size)
        ]
        gathered = comm.gather_object(comm.rank, last)
        assert gathered == (list(range(comm.size)) if comm.rank == last else None)
        things = [(rank, np.full(rank, rank)) for rank in range(comm.size)] if comm.rank == last else None
        rank, array = comm.scatter_object(things, last)
        assert rank == comm.rank and array.tolist() == [comm.rank] * comm.rank
        assert comm.allgather_object(None) == [None] * comm.size

    loopback.run(size, run, timeout=20)


def test_tensors_keep_their_type_and_can_be_written():
    torch = pytest.importorskip("torch")

    def run(comm):
        mine = {"half": torch.full((3, 2), comm.rank, dtype=torch.bfloat16), "step": torch.tensor(comm.rank)}
        for rank, each in enumerate(comm.allgather_object(mine)):
            assert each["half"].dtype == torch.bfloat16 and each["half"].shape == (3, 2)
            assert int(each["step"]) == rank
            each["half"] += 1
            assert (each["half"] == rank + 1).all()

    loopback.run(3, run, timeout=20)


CALLS = {
    "broadcast_object": lambda comm, thing: comm.broadcast_object(thing, 1),
    "allgather_object": lambda comm, thing: comm.allgather_object(thing),
    "gather_object": lambda comm, thing: comm.gather_object(thing, 0),
    "scatter_object": lambda comm, thing: comm.scatter_object([0, thing, 2], 1),
}


@pytest.mark.parametrize("name", CALLS)
def test_what_one_rank_cannot_pickle_is_raised_on_all(name):
    """And the communicator goes on."""

    def run(comm):
        kind = LookupError if comm.rank == 1 else pycoll.InvalidArgument
        said = "no luck" if comm.rank == 1 else f"{name}: rank 1 failed: LookupError: no luck"
        with pytest.raises(kind, match=said):
            CALLS[name](comm, Unlucky() if comm.rank == 1 else comm.rank)
        assert comm.allgather_object(comm.rank) == [0, 1, 2]

    loopback.run(3, run, timeout=20)


def test_scatter_wants_an_object_a_rank():
    def run(comm):
        for things, came in (([1, 2, 3], "3"), (None, "NoneType")):
            with pytest.raises(pycoll.InvalidArgument, match=f"scatter_object: rank 0 got {came} objects, wanted 2"):
                comm.scatter_object(things)

    loopback.run(2, run, timeout=20)


def test_a_rank_that_does_not_come_is_a_timeout():
    over = threading.Event()

    def run(comm):
        if comm.rank == 1:
            over.wait(20)
            return
        with pytest.raises(pycoll.Timeout, match="waiting for rank 1"):
            comm.allgather_object(0, timeout=0.2)
        over.set()

    loopback.run(2, run, timeout=20)
