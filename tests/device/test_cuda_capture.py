"""On the stand-in streams are captured into graphs as CUDA allows it, and calls fail when a test wants it."""

import ctypes
import os
import sys

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DEFAULT, DeviceArray, Event, Stream
from cuda_stand_in.runtime import CudaError, call, get
from support.cuda_calls import copy, launch
from support.launch import run_command

pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())

GLOBAL, THREAD_LOCAL, RELAXED = 0, 1, 2  # modes
NONE, ACTIVE, INVALIDATED = 0, 1, 2  # states


def begin(stream, mode=GLOBAL):
    call("cudaStreamBeginCapture", stream.handle, mode)


def end(stream):
    graph = ctypes.c_void_p()
    call("cudaStreamEndCapture", stream.handle, ctypes.byref(graph))
    return graph.value


def state(stream):
    found = ctypes.c_int()
    call("cudaStreamIsCapturing", stream.handle, ctypes.byref(found))
    return found.value


def fill(x, stream, byte=1):
    call("cudaMemsetAsync", x.address, byte, x.nbytes, stream.handle)


# ---- Graphs


def test_a_graph_does_again_what_streams_were_given():
    stream, other, x, y, seen = Stream(), Stream(), DeviceArray(np.ones(10)), DeviceArray(np.zeros(10)), []
    call("cudaDeviceSynchronize")
    begin(stream)
    fill(x, stream)
    other.wait(Event(stream))
    assert state(other) == ACTIVE
    copy(y, x, other)
    kept = launch(body=seen.append, parameter=7, stream=other)
    stream.wait(Event(other))
    fill(x, stream, 0)
    graph = end(stream)
    assert state(stream) == state(other) == NONE
    call("cudaDeviceSynchronize")
    assert x.get().all() and not y.get().any() and not seen  # nothing is done yet
    launched = get("cudaGraphInstantiate", ctypes.c_void_p, graph, 0)
    call("cudaGraphDestroy", graph)
    for _ in range(20):
        fill(y, stream, 0)
        call("cudaGraphLaunch", launched, stream.handle)
        assert y.on(stream).get().all() and not x.on(stream).get().any()
    call("cudaGraphExecDestroy", launched)
    assert seen == [7] * 20 and kept


def merge(stream, x):
    other = Stream()
    begin(other)
    stream.wait(Event(other))


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        (lambda stream, x: stream.synchronize(), "CaptureUnsupported"),
        (lambda stream, x: get("cudaMalloc", ctypes.c_void_p, 8), "CaptureUnsupported"),
        (lambda stream, x: x.on(stream).set(3), "CaptureUnsupported"),  # pageable memory
        (lambda stream, x: Event(stream).is_done(), "CaptureUnsupported"),
        (lambda stream, x: x.on(DEFAULT).set(3), "CaptureImplicit"),
        (lambda stream, x: stream.wait(Event(Stream())), "CaptureIsolation"),
        (merge, "CaptureMerge"),
    ],
)
def test_what_cannot_be_captured_ends_the_capture(wrong, error):
    stream, x = Stream(blocking=True), DeviceArray(np.ones(10))
    begin(stream)
    with pytest.raises(CudaError, match=error):
        wrong(stream, x)
    assert state(stream) == INVALIDATED
    with pytest.raises(CudaError, match="CaptureInvalidated"):
        fill(x, stream)
    with pytest.raises(CudaError, match="CaptureInvalidated"):
        end(stream)
    fill(x, stream)


def test_work_that_is_not_joined_is_no_graph():
    stream, other, x = Stream(), Stream(), DeviceArray(np.ones(10))
    begin(stream)
    other.wait(Event(stream))
    fill(x, other)
    with pytest.raises(CudaError, match="CaptureUnmatched"):
        end(other)
    with pytest.raises(CudaError, match="CaptureInvalidated"):
        end(stream)
    begin(stream)
    other.wait(Event(stream))
    fill(x, other)
    with pytest.raises(CudaError, match="CaptureUnjoined"):
        end(stream)


def test_a_relaxed_capture_forbids_only_what_touches_it():
    stream = Stream()
    begin(stream, RELAXED)
    call("cudaFree", get("cudaMalloc", ctypes.c_void_p, 8))
    event = Event(stream)
    with pytest.raises(CudaError, match="CapturedEvent"):
        event.synchronize()
    with pytest.raises(CudaError, match="CaptureInvalidated"):
        end(stream)


# ---- Failures


def test_a_call_fails_when_it_is_its_turn(request):
    request.addfinalizer(lambda: runtime.configure(fail=""))  # Processes that later tests start would inherit it.
    runtime.configure(fail="cudaMalloc:2:cudaErrorMemoryAllocation,cudaStreamQuery:1")
    stream = Stream()
    call("cudaFree", get("cudaMalloc", ctypes.c_void_p, 8))
    with pytest.raises(CudaError, match="cudaMalloc: cudaErrorMemoryAllocation"):
        get("cudaMalloc", ctypes.c_void_p, 8)
    with pytest.raises(CudaError, match="cudaStreamQuery: cudaErrorUnknown"):
        stream.is_done()
    call("cudaFree", get("cudaMalloc", ctypes.c_void_p, 8))
    assert stream.is_done()


def test_after_a_kernels_illegal_access_every_call_fails():
    code = """
from device.test_cuda_capture import *
x, stream = DeviceArray(np.ones(10)), Stream()
call("cudaDeviceSynchronize")
kept = [launch(body=print, parameter=i, stream=stream) for i in range(3)]
for wrong in (stream.synchronize, Stream, x.get, lambda: call("cudaFree", x.address)):
    with pytest.raises(CudaError, match="cudaErrorIllegalAddress"):
        wrong()
"""
    env = os.environ | cuda_stand_in.environment({"fail": "kernel:2"})
    ended = run_command([sys.executable, "-c", code], env=env)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "0\n", ""), ended
