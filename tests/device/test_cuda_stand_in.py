"""The stand-in for CUDA's runtime does what CUDA promises, as late as it may, and reports what it leaves undefined."""

import ctypes
import os
import re
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DEFAULT, DeviceArray, Event, Stream
from cuda_stand_in.runtime import CudaError, call, get
from support.cuda_calls import copy, launch, pinned
from support.launch import run_command, run_forked, run_ranks

pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())

REPORTED = 97  # the code that a process ends with, cudart/call.h
PRELUDE = """
import ctypes, threading, time
import numpy as np
from cuda_stand_in.arrays import *
from cuda_stand_in.runtime import *
x, s, host, go = DeviceArray(np.arange(1000.0)), Stream(), np.ones(1000), threading.Event()
"""


@pytest.fixture
def settings():
    """Changes settings for one test."""
    yield runtime.configure
    runtime.configure(seed=1, devices=1, bus=0, memory=8 << 30)


# ---- What is reported


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("code", "says"),
    [
        ("x._layout[3]", "the host touched device memory"),
        ("call('cudaMemcpy', x.address, x[500:].address, 8000, 3)", "8000 bytes of device .* where 4000 are allocated"),
        ("call('cudaMemset', x.address + 8001, 0, 1)", "cudaMemset got device memory .* that is not allocated"),
        ("old = x.address; del x; call('cudaMemset', old, 0, 8)", "cudaMemset got .* not allocated, or no longer"),
        ("call('cudaFree', x.address + 8)", "cudaFree got .*, which is not allocated"),
        ("call('cudaStreamSynchronize', x.address)", "cudaStreamSynchronize got .*, which is no stream"),
        (
            "y = DeviceArray(host, stream=s); s.synchronize(); other = Stream(); other.call(lambda: go.wait(50))\n"
            "call('cudaMemsetAsync', y.address, 0, 8000, other.handle)\n"
            "del y; s.synchronize(); go.set(); other.synchronize()",
            r"work on a stream touched device memory .* no longer\n  cudaMemsetAsync, called by",
        ),
        (
            "call('cudaHostRegister', host.ctypes.data, 8000, 0); s.call(lambda: go.wait(50))\n"
            "call('cudaMemcpyAsync', x.address, host.ctypes.data, 8000, 1, s.handle)\n"
            "call('cudaHostUnregister', host.ctypes.data); go.set(); s.synchronize()",
            "was unregistered or freed before a copy of 8000 bytes was done",
        ),
        ("configure(patience=1); s.call(lambda: time.sleep(9)); s.synchronize()", "has waited for 1 s"),
    ],
)
def test_what_cuda_leaves_undefined_ends_the_process(code, says):
    command = [sys.executable, "-c", PRELUDE + code]
    env = os.environ | cuda_stand_in.environment()
    ended = run_command(command, env=env)
    assert ended.returncode == REPORTED, ended
    assert re.search(says, ended.stderr), ended.stderr


@pytest.mark.parametrize(
    ("code", "name"),
    [
        (lambda: call("cudaSetDevice", 1), "cudaErrorInvalidDevice"),
        (lambda: get("cudaMalloc", ctypes.c_void_p, 1 << 40), "cudaErrorMemoryAllocation"),
        (lambda: call("cudaHostUnregister", pinned(1).ctypes.data + 8), "cudaErrorHostMemoryNotRegistered"),
        (lambda: copy(np.ones(1), np.ones(1), DEFAULT), "cudaErrorInvalidValue"),
        (lambda: call("cudaStreamCreateWithFlags", 0, 0), "cudaErrorInvalidValue"),
    ],
)
def test_what_cuda_refuses_is_an_error(code, name):
    with pytest.raises(CudaError, match=name):
        code()


def test_an_error_is_kept_until_it_is_asked_for():
    cudart, event = runtime.library(), Event()
    assert cudart.cudaSetDevice(7) == 101
    event.synchronize()
    assert [cudart.cudaPeekAtLastError(), cudart.cudaGetLastError(), cudart.cudaGetLastError()] == [101, 101, 0]


# ---- Order


def is_overtaken(order):
    """Whether a second stream, behind order(first, second), ever reads what the first one has yet to write."""
    for _ in range(100):
        first, second = Stream(), Stream()
        x, y = DeviceArray(np.zeros(100)), DeviceArray(np.zeros(100))
        call("cudaDeviceSynchronize")
        call("cudaMemsetAsync", x.address, 1, x.nbytes, first.handle)
        order(first, second)
        copy(y, x, second)
        early = not y.on(second).get().all()
        first.synchronize()  # or x is freed while it is written
        if early:
            return True
    return False


def test_streams_are_ordered_by_events_alone():
    assert is_overtaken(lambda first, second: None)
    assert not is_overtaken(lambda first, second: second.wait(Event(first)))
    assert not is_overtaken(lambda first, second: first.synchronize())


@pytest.mark.parametrize("blocking", [True, False])
def test_the_default_stream_is_ordered_with_blocking_streams(blocking):
    early = 0
    for _ in range(50):
        stream, x = Stream(blocking), DeviceArray(np.zeros(100))
        call("cudaDeviceSynchronize")
        call("cudaMemsetAsync", x.address, 1, x.nbytes, stream.handle)
        early += not x.on(DEFAULT).get().all()
        call("cudaMemsetAsync", x.address, 0, x.nbytes, DEFAULT)
        early += x.on(stream).get().any()
        call("cudaDeviceSynchronize")
    assert early == 0 if blocking else early > 0


@contextmanager
def held(stream):
    """What is enqueued in the block begins after it."""
    over = threading.Event()
    stream.call(lambda: over.wait(60))
    try:
        yield
    finally:
        over.set()


def test_pinned_memory_is_read_late_and_pageable_memory_at_once():
    stream = Stream()
    x, late = DeviceArray(np.zeros(1000), stream=stream), pinned(1000)  # On another stream the zeros could come last.
    for host, seen in ((late, 2), (np.empty(1000), 1)):
        host[:] = 1
        with held(stream):
            copy(x, host, stream)
            host[:] = 2
        assert (x.get() == seen).all()
    with held(stream):
        copy(late, x, stream)
        late[:] = 3
        assert not stream.is_done() and (late == 3).all()
    stream.synchronize()
    assert (late == 1).all()
    call("cudaFreeHost", late.ctypes.data)


def test_events_tell_the_time_between_them():
    stream, before = Stream(), time.monotonic()
    with held(stream):
        begin = Event(stream)
        stream.call(lambda: time.sleep(0.1))
        end = Event(stream)
        assert not end.is_done()
    end.synchronize()
    assert end.is_done() and 100 <= end.milliseconds_since(begin) <= 1e3 * (time.monotonic() - before)


def test_memory_that_a_stream_frees_is_its_own_again_at_once():
    stream, addresses = Stream(), set()
    with held(stream):
        for _ in range(10):
            address = get("cudaMallocAsync", ctypes.c_void_p, 1000, stream.handle)
            addresses.add(address)
            call("cudaMemsetAsync", address, 0, 1000, stream.handle)
            call("cudaFreeAsync", address, stream.handle)
        assert not stream.is_done() and len(addresses) == 1


def test_a_bus_carries_no_more_than_its_rate(settings):
    """That it does so both ways at once is checked by bench/run.py staging."""
    settings(seed=0, bus=100e6)
    x, y, into, out = DeviceArray(np.zeros(500_000)), DeviceArray(np.zeros(500_000)), Stream(), Stream()
    host = pinned(1_000_000)
    call("cudaDeviceSynchronize")
    begin = time.monotonic()
    for _ in range(3):  # of 40 ms each
        copy(x, host[:500_000], into)
        copy(host[500_000:], y, out)
    call("cudaDeviceSynchronize")
    assert time.monotonic() - begin >= 0.12
    call("cudaFreeHost", host.ctypes.data)


# ---- Kernels


def test_kernels_see_device_memory_through_their_parameters():
    x, seen, number = DeviceArray(np.arange(10.0)), [], 12345 << 20
    kept = [launch(body=lambda at: seen.append(ctypes.c_double.from_address(at).value), parameter=x[3:].address)]
    kept.append(launch(body=seen.append, parameter=number))
    call("cudaDeviceSynchronize")
    assert seen == [3, number] and len(kept) == 2


@pytest.mark.parametrize(("grid", "block"), [(0, 256), (1, 0), (1, 1025)])
def test_a_wrong_configuration_is_refused(grid, block):
    with pytest.raises(CudaError, match="cudaErrorInvalidConfiguration"):
        launch(grid, block, body=print)


def test_a_stream_of_another_device_is_refused(settings):
    settings(devices=2)
    call("cudaSetDevice", 1)
    stream = Stream()
    call("cudaSetDevice", 0)
    with pytest.raises(CudaError, match="cudaErrorInvalidResourceHandle"):
        launch(body=print, stream=stream)


# ---- Processes


def use(comm):
    try:
        DeviceArray(np.zeros(3))
    except CudaError as error:
        print(error.name)
    runtime.forget()
    print(DeviceArray(np.arange(3.0)).get())


def test_a_forked_process_has_no_device_until_it_forgets_its_parents():
    DeviceArray(np.zeros(3))
    for rank in run_forked(2, use):
        assert rank.code == 0 and rank.output == "cudaErrorInitializationError\n[0. 1. 2.]\n", rank.output


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["pycoll", pytest.param("shm", marks=pytest.mark.mpi)])
def test_ranks_find_a_device(tmp_path, launcher):
    script = Path(__file__).parents[1] / "workers" / "device.py"
    if launcher == "shm":
        done = run_ranks(script, 2, launcher, env=cuda_stand_in.environment())
        assert done.ok, done
        return
    command = [sys.executable, "-m", "pycoll.cli", "run", "-n", "2", str(script)]
    env = os.environ | cuda_stand_in.environment()
    done = run_command(command, env=env)
    assert done.returncode == 0 and done.stdout.count("the same bytes") == 2, done
