"""With STAND_IN_RACES the stand-in reports uses of memory that nothing orders, and what kernels touch beside it."""

import os
import re
import sys

import cuda_stand_in
import pytest
from support.launch import run_command

pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())

PRELUDE = """
import ctypes
import numpy as np
from cuda_stand_in.arrays import *
from cuda_stand_in.runtime import *
from support.cuda_meeting import meet, places
from support.cuda_calls import copy, pinned

def fill(x, stream, bytes=None):
    call("cudaMemsetAsync", x.address, 1, bytes or x.nbytes, stream.handle)

def allocate(stream):
    return get("cudaMallocAsync", ctypes.c_void_p, 800, stream.handle)

s, t, host = Stream(), Stream(), pinned(100)
x, y = (DeviceArray(np.ones(100, np.uint64)) for _ in range(2))
call("cudaDeviceSynchronize")
"""


def run(code, **settings):
    env = os.environ | cuda_stand_in.environment({"races": 1} | settings)
    command = [sys.executable, "-c", PRELUDE + code]
    return run_command(command, env=env)


# In all of these the first stream's work is done, in fact, before the second one's begins.
LATER = "; t.call(lambda: __import__('time').sleep(0.4)); "


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("code", "says"),
    [
        ("fill(x, s)" + LATER + "copy(y, x, t)", "written by cudaMemsetAsync and read by cudaMemcpyAsync"),
        ("copy(y, x, s)" + LATER + "fill(x, t)", "read by cudaMemcpyAsync and written by cudaMemsetAsync"),
        ("copy(host, x, s)" + LATER + "copy(y, host, t)", "written by cudaMemcpyAsync and read by cudaMemcpyAsync"),
        (
            "sums = meet(x[:8], 0, 5, blocks=8, stream=s)" + LATER + "copy(y[:8], sums, t)",
            "64 bytes .* written by cudaLaunchKernel and read by cudaMemcpyAsync",
        ),
        ("fill(x[8:], s)" + LATER + "meet(x[:9], 0, 5, blocks=8, stream=t)", "8 bytes .* read by cudaLaunchKernel"),
        (
            "at = allocate(s)" + LATER + "call('cudaMemsetAsync', at, 0, 8, t.handle)",
            "written by cudaMallocAsync and written by cudaMemsetAsync",
        ),
        (
            "at = allocate(s); t.wait(Event(s)); call('cudaMemsetAsync', at, 0, 8, t.handle)\n"
            "s.call(lambda: __import__('time').sleep(0.2)); call('cudaFreeAsync', at, s.handle)",
            "written by cudaMemsetAsync and written by cudaFreeAsync",
        ),
        ("meet((x[90:].address, 11), 0, 5, blocks=10)", "a kernel touched device memory at .*, beside 800 bytes"),
    ],
)
def test_what_nothing_orders_is_reported(code, says):
    ended = run(code + "\ncall('cudaDeviceSynchronize')")
    assert ended.returncode == 97 and re.search(says, ended.stderr), ended
    assert run(code + "\ncall('cudaDeviceSynchronize')", races=0).returncode == 0 or "beside" in says


def test_what_is_ordered_is_not_reported():
    ended = run("""
for _ in range(20):
    fill(x, s); t.wait(Event(s)); copy(y, x, t)                    # by an event
    t.synchronize(); fill(y, s)                                    # by the host, which waits
    event = Event(s)
    while not event.is_done(): pass
    copy(host, y, t); t.synchronize(); host[:] = 1; copy(x, host, s)  # or asks
    u, v = Stream(blocking=True), Stream(blocking=True)
    s.synchronize(); fill(x, u); copy(y, x.on(DEFAULT), DEFAULT); fill(x, v)  # by the default stream
    call("cudaDeviceSynchronize")
    fill(x[:50], s); fill(x[50:], t); copy(y[:50], y[50:], u); copy(host[:50], y[50:], v)  # nothing is used twice
    del u, v
    call("cudaDeviceSynchronize")
    at = allocate(s); call("cudaMemsetAsync", at, 0, 800, s.handle); call("cudaFreeAsync", at, s.handle)
    at = allocate(t); call("cudaMemsetAsync", at, 0, 800, t.handle); call("cudaFreeAsync", at, t.handle)
    both = places(2)
    sums = [meet(both, i, 3, stream=stream) for i, stream in enumerate((s, t))]  # kernels that wait for each other
    assert [each.get()[0] for each in sums] == [6, 6]
""")
    assert ended.returncode == 0, ended
