"""Between distant hosts, calls on CUDA arrays take the round trips that calls on the host's arrays take."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from support.launch import run_group
from support.waiting import DEADLINE, Flags, until

import pycoll
from pycoll import _core
from pycoll.runtime.bootstrap import group

pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="it holds up the stand-in"),
]
ROUND_TRIP = 0.032


@pytest.fixture
def on_distant_hosts(monkeypatch):
    monkeypatch.setattr(_core.TcpLink, "round_trip", property(lambda _: ROUND_TRIP))
    monkeypatch.setattr(group, "node_key", lambda: f"machine-{os.getpid()}")

    def run(size, body, **options):
        def rank(comm):
            runtime.forget()
            runtime.configure(devices=size, seed=1 + comm.rank, races=1)
            runtime.call("cudaSetDevice", comm.rank)
            comm._set_order([0] * size, False, rate=8e6, round_trip=ROUND_TRIP, is_lower_bound=False)
            body(comm)

        run_group(size, rank, transport="tcp", **options)

    return run


def under_way(comm):
    return sum(event["outcome"] == "under way" for event in comm.events())


def numbers(comm, count):
    return np.random.default_rng([comm.rank, count]).standard_normal(count, np.float32)


@pytest.mark.parametrize("size", [2, 3])
def test_calls_in_a_row_overlap_and_give_the_bits_of_the_host(on_distant_hosts, size):
    calls = [(None, 100), ("elias:3", 9000), ("int8", 5000), ("topk:0.05", 6000), (None, 150_000), ("sign", 3000)]
    seen = Flags()

    def results(comm, place, wait_for_overlap):
        arrays = [place(numbers(comm, count)) for _, count in calls]
        residuals = [place(np.zeros(count, np.float32)) for _, count in calls]
        feedbacks = [pycoll.Feedback(residual=each) for each in residuals]
        options = [
            {"codec": codec, "feedback": feedback, "step": 0} if codec else {}
            for (codec, _), feedback in zip(calls, feedbacks, strict=True)
        ]
        works = [comm.allreduce(x, wait=False, **each) for x, each in zip(arrays, options, strict=True)]
        wait_for_overlap()
        # These use the arrays of earlier calls, one of which runs in turn.
        works.append(comm.broadcast(arrays[0], root=1, wait=False))
        works += [comm.allreduce(x, "avg", wait=False, **each) for x, each in zip(arrays, options, strict=True)]
        works.append(comm.allreduce(arrays[-1], wait=False))
        for work in works:
            work.wait()
        return [*arrays, *residuals], [event["algorithm"] for event in comm.events()[-len(works) :]]

    def body(comm):
        def wait_for_overlap():
            if comm.rank == 0:
                until(lambda: under_way(comm) == len(calls))
                seen.set(0)

        wanted, algorithms = results(comm, lambda x: x, lambda: None)
        if comm.rank != 0:
            seen.wait(0)
        got, own_algorithms = results(comm, partial(DeviceArray, device=comm.rank, stream=Stream()), wait_for_overlap)
        assert own_algorithms == algorithms
        assert all(np.array_equal(x.get(), y) for x, y in zip(got, wanted, strict=True))

    on_distant_hosts(size, body)


@pytest.mark.parametrize(("codec", "payload"), [(None, 8000), ("int8", 2000)])
def test_a_short_input_is_sent_before_the_peer_has_called(on_distant_hosts, codec, payload):
    sent = Flags()

    def body(comm):
        x, before = DeviceArray(np.ones(2000, np.float32), comm.rank), comm.stats()["wire_bytes"]
        if comm.rank == 1:
            sent.wait(0)
        with ThreadPoolExecutor(1) as thread:
            call = thread.submit(comm.allreduce, x, codec=codec)
            if comm.rank == 0:
                until(lambda: comm.stats()["wire_bytes"] - before >= payload)
                sent.set(0)
            call.result()
        np.testing.assert_allclose(x.get(), 2, rtol=2**-22)

    on_distant_hosts(2, body)


def test_a_call_ends_while_a_later_one_waits_for_its_input(on_distant_hosts):
    def body(comm):
        stream, free = Stream(), threading.Event()
        first, later = (DeviceArray(np.ones(100, np.float32), comm.rank, each) for each in (Stream(), stream))
        stream.call(partial(free.wait, DEADLINE))
        works = [comm.allreduce(x, wait=False) for x in (first, later)]
        works[0].synchronize()
        assert (first.get() == 2).all() and not works[1].done()
        free.set()
        assert (works[1].result().get() == 2).all()

    on_distant_hosts(2, body)


def test_a_mismatch_spares_the_residual_and_the_calls_around_it(on_distant_hosts):
    def body(comm):
        ones = [DeviceArray(np.ones(100, np.float32), comm.rank) for _ in range(2)]
        wrong, residual = (DeviceArray(numbers(comm, 3000 + comm.rank), comm.rank) for _ in range(2))
        before = comm.allreduce(ones[0], wait=False)
        refused = comm.allreduce(wrong, codec="int8", feedback=pycoll.Feedback(residual=residual), wait=False)
        after = comm.allreduce(ones[1], wait=False)
        with pytest.raises(pycoll.MismatchError):
            refused.wait()
        assert all((work.result().get() == 2).all() for work in (before, after))
        assert all(np.array_equal(x.get(), numbers(comm, 3000 + comm.rank)) for x in (wrong, residual))

    on_distant_hosts(2, body)


@pytest.mark.parametrize("is_held_up", [False, True])
def test_all_calls_in_flight_raise_when_a_peer_dies(on_distant_hosts, is_held_up):
    queued = Flags()

    def body(comm):
        stream, free = Stream(), threading.Event()
        arrays = [DeviceArray(numbers(comm, count), comm.rank, stream) for count in (100, 9000, 150_000)]
        if comm.rank == 1:
            queued.wait(0)
            os.kill(os.getpid(), signal.SIGKILL)
        if is_held_up:
            stream.call(partial(free.wait, DEADLINE))
        works = [comm.allreduce(x, codec="int8", wait=False) for x in arrays]
        until(lambda: is_held_up or under_way(comm) == len(works))
        queued.set(0)
        for work in works:
            with pytest.raises(pycoll.PeerFailed):
                work.wait()
        free.set()
        stream.synchronize()

    on_distant_hosts(2, body, killed=[1])


def test_an_input_that_never_comes_is_a_timeout(on_distant_hosts):
    raised = Flags()

    def body(comm):
        stream, free = Stream(), threading.Event()
        x = DeviceArray(np.ones(100, np.float32), comm.rank, stream)
        if comm.rank == 1:
            return raised.wait(0)
        stream.call(partial(free.wait, DEADLINE))
        with pytest.raises(pycoll.Timeout, match="CUDA device had not computed the input"):
            comm.allreduce(x, timeout=0.2, wait=False).wait()
        free.set()
        return raised.set(0)

    on_distant_hosts(2, body)
