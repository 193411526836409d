"""Calls of the CUDA stand-in."""

import ctypes
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DEFAULT, INSIDE, TO_DEVICE, TO_HOST, DeviceArray, handle_of
from cuda_stand_in.runtime import call, get

from pycoll.comm.internal import await_idle

from .waiting import DEADLINE


def pinned(count):
    address = get("cudaMallocHost", ctypes.c_void_p, count * 8)
    return np.ctypeslib.as_array((ctypes.c_double * count).from_address(address))


def copy(to, source, stream):
    """Enqueues it; of device arrays and host memory."""
    address = [x.address if isinstance(x, DeviceArray) else x.ctypes.data for x in (to, source)]
    kinds = {(True, False): TO_DEVICE, (False, True): TO_HOST, (True, True): INSIDE}
    kind = kinds.get((isinstance(to, DeviceArray), isinstance(source, DeviceArray)), INSIDE)
    call("cudaMemcpyAsync", *address, to.nbytes, kind, handle_of(stream))


class Dim3(ctypes.Structure):
    _fields_ = [(axis, ctypes.c_uint32) for axis in "xyz"]


RunBody = ctypes.CFUNCTYPE(None, ctypes.POINTER(ctypes.c_uint64), ctypes.c_uint32, ctypes.c_uint64)


def launch(grid=1, block=256, body=None, parameter=0, stream=DEFAULT):
    """A kernel whose body is a Python function of its parameter, a number of 64 bits."""
    name, function = f"body_{id(body)}", RunBody(lambda at, blocks, seed: body(at[0]))
    runtime.library().stand_in_add_body(name.encode(), ctypes.c_size_t(8), function)
    register = getattr(runtime.library(), "__cudaRegisterFunction")  # as nvcc's code does it
    register(None, function, None, f"run_body<{name}>({name})".encode(), 0, None, None, None, None, None)
    value = ctypes.c_uint64(parameter)
    parameters = (ctypes.c_void_p * 1)(ctypes.addressof(value))
    call("cudaLaunchKernel", function, Dim3(grid, 1, 1), Dim3(block, 1, 1), parameters, 0, handle_of(stream))
    return function


def calls_of_collectives(comm, work):
    """The mock lists one thread's calls, so no collective of work() may move to the engine's thread.

    One does if the engine is still busy, or if it waits for a late peer on the main thread.
    """
    assert await_idle(comm, DEADLINE)
    device = get("cudaGetDevice", ctypes.c_int)
    with ThreadPoolExecutor(1, initializer=call, initargs=("cudaSetDevice", device)) as thread:
        return thread.submit(runtime.calls_of, work).result()
