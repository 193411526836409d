"""The collectives as help(), inspect and editors see them: names, types, docstrings."""

import inspect
from typing import get_args, get_type_hints

import numpy as np
import pytest

import pycoll
from pycoll import loopback
from pycoll.comm.types import Op

COLLECTIVES = (
    *("allreduce", "reduce", "reduce_scatter", "broadcast", "allgather", "gather", "scatter", "alltoall", "barrier"),
    *("send", "recv", "sendrecv"),
)


@pytest.mark.parametrize("name", COLLECTIVES)
def test_parameters_have_names_and_types(name):
    method = getattr(pycoll.Communicator, name)
    parameters = inspect.signature(method).parameters
    assert next(iter(parameters)) == "self"
    assert {"timeout", "wait"} <= set(parameters)
    assert set(get_type_hints(inspect.unwrap(method))) == set(parameters) - {"self"} | {"return"}
    assert method.__name__ == name and method.__doc__


def test_allreduce_shows_what_it_takes():
    shown = str(inspect.signature(pycoll.Communicator.allreduce))
    assert shown.startswith("(self, x: 'Array', op: 'Op' = 'sum', *, out: 'Array | None' = None")
    bound = loopback.run(1, lambda comm: inspect.signature(comm.allreduce))[0]
    assert list(bound.parameters)[:2] == ["x", "op"]


def test_names_are_those_of_the_core():
    def every_op(comm):
        for op in get_args(Op):
            x = np.ones(3, np.float32 if op == "premul_sum" else np.int32)
            comm.allreduce(x, op, factor=2 if op == "premul_sum" else None)
        with pytest.raises(pycoll.InvalidArgument) as refusal:
            comm.allreduce(x, "median")
        return str(refusal.value)

    wanted = loopback.run(1, every_op)[0].partition("wanted ")[2]
    assert wanted.replace(" or ", ", ").split(", ") == list(get_args(Op))


def test_the_short_form_is_a_method_like_others():
    def calls(comm):
        x = np.ones(2, np.float32)
        assert comm.allreduce(x) is x and comm.allreduce(x=x) is x
        assert pycoll.Communicator.allreduce(comm, x) is x
        reduce = comm.allreduce
        assert reduce(x) is x and reduce(x, "max") is x
        assert super(pycoll.Communicator, comm).allreduce(x) is x
        with pytest.raises(TypeError, match="x"):
            comm.allreduce()

    loopback.run(1, calls)


def test_completion_shows_the_public_names():
    assert dir(pycoll) == sorted([*pycoll.__all__, "torch"])
