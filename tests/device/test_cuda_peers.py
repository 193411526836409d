"""On the stand-in, devices and processes reach each other's memory as CUDA lets them; kernels wait there for others."""

import ctypes
import os
import sys
import time

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from cuda_stand_in.runtime import CudaError, call, get
from support.cuda_meeting import kernel, meet, places
from support.launch import run_command, run_forked

pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())

LAZY = 1  # the only flag of cudaIpcOpenMemHandle


@pytest.fixture
def settings():
    """Changes settings for one test."""
    yield runtime.configure
    runtime.configure(devices=1, no_peer=0, no_ipc=0, patience=60)


def most_resident():
    each = get("cudaOccupancyMaxActiveBlocksPerMultiprocessor", ctypes.c_int, kernel(), 256, 0)
    return each * get("cudaDeviceGetAttribute", ctypes.c_int, 16, 0)  # multiprocessors


# ---- Kernels that wait


def test_as_many_blocks_wait_for_each_other_as_are_resident():
    blocks = most_resident()
    assert (meet(places(blocks), 0, 3, blocks).get() == 3 * blocks).all()


def test_more_blocks_than_are_resident_wait_in_vain():
    code = "from device.test_cuda_peers import *; n = most_resident() + 1; meet(places(n), 0, 3, n).get()"
    env = os.environ | cuda_stand_in.environment({"patience": 1})
    ended = run_command([sys.executable, "-c", code], env=env)
    assert ended.returncode == 97 and "a block waits for another in vain" in ended.stderr, ended


def test_kernels_of_several_streams_run_at_the_same_time():
    streams, all = [Stream() for _ in range(4)], places(4)
    sums = [meet(all, i, 10**i, stream=stream) for i, stream in enumerate(streams)]
    assert [int(each.get()[0]) for each in sums] == [1111] * 4


def test_a_word_of_the_host_ends_a_kernel_that_waits():
    word = get("cudaMallocHost", ctypes.c_void_p, 8)
    abort = ctypes.c_uint64.from_address(word)
    abort.value = 0
    stream, both = Stream(), places(2)
    sums = meet(both, 0, 5, abort=word, stream=stream)
    time.sleep(0.1)
    assert not stream.is_done()
    abort.value = 1
    assert sums.get() == 0
    call("cudaFreeHost", word)


# ---- Processes


def handle_to(address):
    handle = ctypes.create_string_buffer(64)
    call("cudaIpcGetMemHandle", handle, address)
    return handle.raw


class Handle(ctypes.Structure):
    _fields_ = [("bytes", ctypes.c_ubyte * 64)]


def open_handle(raw, flags=LAZY):
    return get("cudaIpcOpenMemHandle", ctypes.c_void_p, Handle.from_buffer_copy(raw), flags)


def from_first(comm, raw=bytes(64)):
    """Rank 0's handle, on all ranks."""
    return comm.broadcast(np.frombuffer(raw, np.uint8).copy(), 0).tobytes()


def meet_in_memory_of_the_first(comm):
    runtime.forget()
    if comm.rank == 0:
        mine = places(comm.size)
        from_first(comm, handle_to(mine.address))
        address = mine.address
    else:
        raw = from_first(comm)
        address = open_handle(raw)
        assert open_handle(raw) == address  # counted
        call("cudaIpcCloseMemHandle", address)
    print(int(meet((address, comm.size), comm.rank, 10**comm.rank).get()[0]))
    if comm.rank:
        call("cudaIpcCloseMemHandle", address)
        with pytest.raises(CudaError, match="InvalidValue"):
            call("cudaIpcCloseMemHandle", address)
    comm.barrier()


def test_kernels_of_several_processes_wait_for_each_other():
    for rank in run_forked(3, meet_in_memory_of_the_first):
        assert (rank.code, rank.output) == (0, "111\n"), rank.output


def open_in_vain(comm):
    runtime.forget()
    x = DeviceArray(np.arange(3.0))
    raw = from_first(comm, handle_to(x.address))
    if comm.rank == 0:
        del x
        call("cudaDeviceSynchronize")
    comm.barrier()
    for no_ipc in (0, 1):
        runtime.configure(no_ipc=no_ipc)
        try:
            open_handle(raw)
        except CudaError as error:
            print(error.name)


def test_a_handle_is_refused_without_ipc_by_its_own_process_and_once_the_memory_is_freed():
    own, other = run_forked(2, open_in_vain)
    assert own.output.split() == ["cudaErrorDeviceUninitialized"] * 2, own.output
    assert other.output.split() == ["cudaErrorInvalidResourceHandle", "cudaErrorDeviceUninitialized"], other.output


def free_too_early(comm):
    runtime.forget()
    x = places(3)
    raw = from_first(comm, handle_to(x.address))
    if comm.rank:
        open_handle(raw)
    comm.barrier()
    if comm.rank == 0:
        call("cudaFree", x.address)
    comm.barrier()  # the other has it open until the first has ended


def test_memory_that_is_freed_while_another_process_has_it_open_is_reported():
    first, _ = run_forked(2, free_too_early)
    assert first.code == 97 and "is freed while another process has it open" in first.output, first.output


def test_only_cuda_malloc_has_handles():
    stream, x = Stream(), DeviceArray(np.arange(10.0))
    assert handle_to(x[3:].address) == handle_to(x.address)
    pooled = get("cudaMallocAsync", ctypes.c_void_p, 100, stream.handle)
    for address in (pooled, np.ones(3).ctypes.data):
        with pytest.raises(CudaError, match="InvalidValue"):
            handle_to(address)
    call("cudaFreeAsync", pooled, stream.handle)


# ---- Devices of one process


def can_reach(device, peer):
    return get("cudaDeviceCanAccessPeer", ctypes.c_int, device, peer)


def test_a_device_reaches_another_once_that_is_enabled(settings):
    settings(devices=2)
    assert [can_reach(0, 1), can_reach(1, 0), can_reach(1, 1)] == [1, 1, 0]
    other = DeviceArray(np.zeros(1, np.uint64), device=1)
    call("cudaDeviceEnablePeerAccess", 1, 0)
    with pytest.raises(CudaError, match="PeerAccessAlreadyEnabled"):
        call("cudaDeviceEnablePeerAccess", 1, 0)
    assert meet(other, 0, 8).get() == 8
    call("cudaDeviceDisablePeerAccess", 1)
    with pytest.raises(CudaError, match="PeerAccessNotEnabled"):
        call("cudaDeviceDisablePeerAccess", 1)


def test_no_device_reaches_another_where_there_are_no_peers(settings):
    settings(devices=2, no_peer=1)
    assert can_reach(0, 1) == 0
    with pytest.raises(CudaError, match="PeerAccessUnsupported"):
        call("cudaDeviceEnablePeerAccess", 1, 0)
