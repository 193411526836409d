"""Calls that the core makes without a Python frame give what the methods in Python give; and a collective whose data
set out before ranks have compared their calls leaves nothing behind if they differ."""

import sys

import numpy as np
import pytest
from support.launch import run_group

import pycoll


def forms(comm, count=6):
    """Name, arguments and keywords of calls, with new arrays."""
    rank, peer = comm.rank, 1 - comm.rank

    def x():
        return np.arange(count, dtype=np.float32) + 10 * rank

    def out(share=1.0):
        return np.full(int(count * share), -1, np.float32)

    return [
        ("allreduce", (x(),), {}),
        ("allreduce", (x(), "max"), {"out": out(), "timeout": 30, "wait": True, "codec": None}),
        ("reduce", (x(), "avg", 1), {}),
        ("reduce", (), {"root": 0, "out": out(), "x": x()}),
        ("reduce_scatter", (x(), out(0.5)), {"op": "min"}),
        ("allgather", (x(),), {"out": out(2)}),
        ("gather", (x(), out(2), 1), {}),
        ("scatter", (x() if rank else None, out(0.5)), {"root": 1}),
        ("alltoall", (x(), out()), {"algo": None}),
        ("broadcast", (x(), 1), {}),
        ("barrier", (), {}),
        ("sendrecv", (x(), peer, out(), peer), {}),
        ("send", (x(), peer), {"tag": 3}) if rank else ("recv", (out(),), {"source": peer, "tag": 3}),
    ]


def outcome(call, arguments, keywords):
    """Which of the arguments it returns, and the numbers in all arrays."""
    result, given = call(*arguments, **keywords), [*arguments, *keywords.values()]
    return [result is each for each in given], result is None, [np.asarray(each).tolist() for each in given]


def test_they_give_what_the_methods_in_python_give():
    def body(comm):
        for (name, *short), (_, *full) in zip(forms(comm), forms(comm), strict=True):
            method = getattr(comm, name)
            assert outcome(method, *short) == outcome(method.__wrapped__.__get__(comm), *full), name
        for name, arguments, keywords in forms(comm):
            method, frames = getattr(comm, name), []
            sys.setprofile(lambda frame, event, _, frames=frames: frames.append(frame.f_code.co_name))
            method(*arguments, **keywords)
            sys.setprofile(None)
            assert name not in frames

    run_group(2, body)


def test_wrong_arguments_raise_as_in_python():
    comm, x = pycoll.init(), np.zeros(2)
    for arguments, keywords in [((), {}), ((x, 0, 0), {}), ((x,), {"x": x}), ((x, 0), {"root": 0}), ((x,), {"to": 0})]:
        with pytest.raises(TypeError, match="broadcast"):
            comm.broadcast(*arguments, **keywords)
    for root in (-1, 1, 1 << 32, 1 << 70, 0.0, "0"):
        with pytest.raises(pycoll.InvalidArgument, match="broadcast"):
            comm.broadcast(x, root)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_ranks_go_on_after_long_calls_that_differ(transport):
    def body(comm):
        for count in (20_000, 300_000):
            calls = [form for form in forms(comm, count + 2 * comm.rank) if not form[0].startswith(("b", "se", "rec"))]
            for name, arguments, keywords in [*calls, ("broadcast", (np.ones(count + comm.rank),), {})]:
                with pytest.raises(pycoll.MismatchError):
                    getattr(comm, name)(*arguments, **keywords)
            for name, arguments, keywords in forms(comm, count):
                getattr(comm, name)(*arguments, **keywords)
                assert comm.allreduce(np.ones(1)) == 2, name

    run_group(2, body, transport=transport)


def test_many_short_messages_need_no_receiver():
    def body(comm):
        for number in range(500):
            comm.send(np.full(10, number), 1 - comm.rank)
        for number in range(500):
            assert (comm.recv(np.empty(10, int), 1 - comm.rank) == number).all()

    run_group(2, body)
