"""Which stream an array is used on, how long it is kept, which threads have a context, and that every wait ends."""

import contextlib
import ctypes
import os
import sys
import threading
import weakref
from functools import partial

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DEFAULT, INSIDE, PER_THREAD, DeviceArray, Event, Stream, call_on, handle_of
from support.cuda_calls import calls_of_collectives
from support.launch import check_command, run_group

import pycoll
from pycoll.codec import decode, encode, most_bytes

pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="it holds up and inspects the stand-in"),
]
COUNT = 2000


def on_ranks(body, size=2, transport="auto", **settings):
    """Rank r has device r + 1, so that nothing of a rank belongs on device 0."""

    def rank(comm):
        runtime.forget()
        runtime.configure(**{"devices": size + 1, "seed": 0} | settings)
        runtime.call("cudaSetDevice", min(comm.rank + 1, settings.get("devices", size + 1) - 1))
        body(comm)

    run_group(size, rank, transport=transport)


def current_device():
    return runtime.get("cudaGetDevice", ctypes.c_int)


def full(value, stream=DEFAULT, count=COUNT):
    return DeviceArray(np.full(count, value, np.float32), current_device(), stream)


@contextlib.contextmanager
def held(stream):
    """The stream does nothing meanwhile."""
    free = threading.Event()
    call_on(handle_of(stream), partial(free.wait, 50))
    try:
        yield
    finally:
        free.set()


def write_late(x, ones):
    """x becomes `ones` on its stream, long after a call that ignores this stream has read it."""
    call_on(handle_of(x.stream), partial(threading.Event().wait, 0.15))
    runtime.call("cudaMemcpyAsync", x.address, ones.address, x.nbytes, INSIDE, handle_of(x.stream))


def in_thread(function):
    done = []
    thread = threading.Thread(target=lambda: done.append(function()))
    thread.start()
    thread.join()
    return done[0]


class LikeCupy:
    """Its interface names the current stream of the current device."""

    def __init__(self, x, streams):
        self.x, self.streams = x, streams

    @property
    def __cuda_array_interface__(self):
        return self.x.on(self.streams.get(current_device(), DEFAULT)).__cuda_array_interface__


class LikeNumba:
    def __init__(self, x):
        self.x = x
        self.__cuda_array_interface__ = x.__cuda_array_interface__ | {"stream": None}


class LikeJax(LikeNumba):
    """Only DLPack orders it."""

    def __dlpack__(self, stream):
        ready = Event(self.x.stream)
        runtime.call("cudaStreamWaitEvent", stream, ready.handle, 0)


# ---- Streams


@pytest.mark.parametrize("library", ["cupy", "numba", "jax"])
def test_an_array_is_read_behind_its_stream_while_another_device_is_current(library):
    def body(comm):
        own = current_device()
        stream = DEFAULT if library == "numba" else Stream()
        wrap = {"cupy": partial(LikeCupy, streams={own: stream}), "numba": LikeNumba, "jax": LikeJax}[library]
        x, ones, out = full(0, stream), full(1, stream), full(0, Stream())
        wire = DeviceArray(np.zeros(most_bytes(pycoll.Identity(), COUNT), np.uint8), own, out.stream)
        comm.allreduce(x)
        for call, wanted in (
            (lambda: comm.allreduce(wrap(x), out=out), 2),
            (lambda: comm.allreduce([wrap(x)], out=[out], wait=False).wait(), 2),
            (lambda: comm.sendrecv(wrap(x), 1 - comm.rank, out, 1 - comm.rank), 1),
            (lambda: decode(encode(wrap(x), pycoll.Identity(), wire=wire), out), 1),
        ):
            x.set(0)
            out.set(0)
            runtime.call("cudaDeviceSynchronize")
            write_late(x, ones)
            runtime.call("cudaSetDevice", 0)
            call()
            assert current_device() == 0
            runtime.call("cudaSetDevice", own)
            assert (out.get() == wanted).all()

    on_ranks(body)


def test_a_queued_call_is_ordered_with_the_callers_per_thread_stream():
    def body(comm):
        x, ones, other = full(0, PER_THREAD), full(1, PER_THREAD), comm.dup()
        comm.allreduce(x)
        if comm.rank == 0:  # Its next call is queued, because rank 1 comes to this one later.
            earlier = comm.allreduce(np.ones(100_000), wait=False)
        other.barrier()
        if comm.rank == 1:
            threading.Event().wait(0.05)
            earlier = comm.allreduce(np.ones(100_000), wait=False)
            call_on(PER_THREAD, partial(threading.Event().wait, 0.3))  # The result is late for rank 0's read.
        write_late(x, ones)
        comm.allreduce(x)
        assert (x.get() == 2).all()
        earlier.wait()

    on_ranks(body)


def test_a_feedback_follows_the_stream_that_filled_it_and_then_the_current_one():
    def body(comm):
        streams = {current_device(): (first := Stream())}
        residual, ones = full(0, first), full(1, first)
        comm.allreduce(full(0), codec=pycoll.Identity())
        write_late(residual, ones)
        feedback = pycoll.Feedback(residual=LikeCupy(residual.on(DEFAULT), streams))
        for step in range(2):
            streams[current_device()] = now = Stream()
            if step:
                write_late(residual.on(now), ones)
            x = full(1, Stream())
            assert (comm.allreduce(x, codec=pycoll.Identity(), feedback=feedback).get() == 4).all()

    on_ranks(body)


def test_the_timeout_of_a_message_starts_when_somebody_waits():
    def body(comm):
        own, x = comm.dup(), full(comm.rank)
        own.sendrecv(full(0), 1 - comm.rank, full(0), 1 - comm.rank)
        if comm.rank == 0:
            own.timeout = 1
            work = own.recv(x, 1, wait=False)
            threading.Event().wait(1.3)
            own.timeout = 60
        comm.barrier()
        own.send(x, 0) if comm.rank else work.wait()
        assert (x.get() == 1).all()

    on_ranks(body)


# ---- Lifetimes


def test_wait_releases_arrays_unless_their_memory_could_be_reused_too_early():
    def body(comm):
        streams = {current_device(): (stream := Stream())}
        out = LikeCupy(full(0, stream), streams)
        comm.allreduce(out)

        def begin():
            x = LikeCupy(full(1, stream), streams)
            return weakref.ref(x), comm.allreduce(x, out=out, wait=False)

        with held(stream):
            x, work = begin()
            assert x()
            work.wait()
            assert not x() and work.result() is out and not stream.is_done()
            x, work = begin()
            streams[current_device()] = Stream()
            work.wait()
            assert x()
        work.synchronize()
        assert not x() and (out.x.get() == 2).all()

        message = full(comm.rank, stream)
        x, work = weakref.ref(message), comm.sendrecv(message, 1 - comm.rank, out, 1 - comm.rank, wait=False)
        del message
        work.wait()
        assert not x()

    on_ranks(body)


def test_the_arrays_of_a_failed_call_are_freed_by_the_thread_that_drops_its_work():
    def body(comm):
        streams, freed_by = {current_device(): PER_THREAD}, []
        for _ in range(100):
            x = LikeCupy(full(1, PER_THREAD), streams)
            weakref.finalize(x, lambda: freed_by.append(threading.get_ident()))
            work = comm.allreduce(x, "max" if comm.rank else "sum", algo="ring", wait=False)
            del x
            assert isinstance(work.exception(), pycoll.MismatchError)
            del work
        assert freed_by == [threading.get_ident()] * 100

    on_ranks(body)


# ---- Contexts


def test_threads_that_only_look_or_let_go_make_no_context_on_device_0():
    """In a new interpreter, because a fork of this one would inherit what earlier tests have left on device 0."""
    env = os.environ | cuda_stand_in.environment({})
    check_command([sys.executable, __file__], 120, env=env)


def look_and_let_go():
    def body(comm):
        group = [comm.dup()]
        x = full(1, Stream())
        works = [group[0].allreduce(x, algo="ring", wait=False)]
        works[0].wait()
        x.stream.synchronize()

        def device_after(function):
            return in_thread(lambda: (function(), current_device())[1])

        assert device_after(works[0].done) == current_device()
        group[0].close()
        assert device_after(works.clear) == current_device()
        assert device_after(group.clear) == current_device()
        assert not runtime.has_context(0)

    on_ranks(body)


# ---- Deadlines


@pytest.mark.parametrize("what", ["top-k wires", "a residual on the host", "synchronize", "decode"])
@pytest.mark.extended
def test_a_wait_for_a_stream_that_hangs_ends(what):
    def body(comm):
        x, out = full(1, stream := Stream()), full(0, stream, 2 * COUNT)
        wire = encode(x, pycoll.Int8(), wire=DeviceArray(np.zeros(4 * COUNT, np.uint8), current_device(), stream))
        feedback = pycoll.Feedback(COUNT)
        call = {
            "top-k wires": partial(comm.allgather, x, out, codec=pycoll.TopK(0.01)),
            "a residual on the host": partial(comm.allreduce, x, codec=pycoll.Int8(), feedback=feedback),
            "synchronize": lambda **how: comm.allreduce(x, wait=False, **how).synchronize(),
            "decode": lambda **_: decode(wire, x),
        }[what]
        call()
        os.environ["PYCOLL_TIMEOUT"] = "0.2" if what == "decode" else "300"
        raised, gave_up = threading.Event(), threading.Event()

        def hang():  # It ends with the failure, after which the call would give the device some seconds.
            for _ in range(3000):
                if raised.wait(0.01) or comm.stats()["failures"]:
                    return
            gave_up.set()

        stream.call(hang)
        with pytest.raises((pycoll.Timeout, pycoll.PeerFailed)):
            call(timeout=0.2)
        raised.set()
        stream.synchronize()
        assert not gave_up.is_set()

    on_ranks(body, *((2, "tcp") if what == "top-k wires" else (1,)))


# ---- GPUs that lack something


def test_without_memory_pools_scratch_memory_is_reused_and_freed_at_close():
    def body(comm):
        group, stream = comm.dup(), Stream()
        runtime.configure(fail="cudaMemPoolCreate:1:cudaErrorNotSupported")

        def step():
            for how in ({"algo": "ring"}, {"codec": pycoll.Int8()}):
                x.set(1)
                assert np.allclose(group.allreduce(x, **how).get(), 2)
            assert np.allclose(decode(encode(x, pycoll.TopK(1.0), wire=wire), x).get(), 2)

        x, wire = full(1, stream), DeviceArray(np.zeros(16 * COUNT, np.uint8), current_device(), stream)
        first, later = calls_of_collectives(group, step), calls_of_collectives(group, step)
        assert "cudaMalloc" in first and not {"cudaFree", "cudaMallocFromPoolAsync"} & set(first)
        assert not {"cudaMalloc", "cudaFree"} & set(later)
        assert "cudaFree" in runtime.calls_of(group.close)

    on_ranks(body, races=1)


@pytest.mark.slow
def test_more_ranks_than_a_kernel_meets_send_messages():
    def body(comm):
        assert (comm.allreduce(full(1, count=100), timeout=120).get() == 65).all()
        with pytest.raises(pycoll.InvalidArgument, match='asked for algo "direct"'):
            comm.allreduce(full(1, count=100), algo="direct")

    on_ranks(body, 65, devices=1)


if __name__ == "__main__":
    look_and_let_go()
