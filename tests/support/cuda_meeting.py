"""Launches the kernel in which the devices of ranks meet."""

import ctypes

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DEFAULT, DeviceArray, handle_of
from cuda_stand_in.runtime import call


class Dim3(ctypes.Structure):
    _fields_ = [(axis, ctypes.c_uint32) for axis in "xyz"]


class Meeting(ctypes.Structure):
    """The parameter of the kernel in cuda_stand_in/bodies/meeting.cc."""

    _fields_ = [(name, ctypes.c_uint64) for name in ("places", "count", "first", "value", "abort", "sums")]


KERNEL = ctypes.c_char(b"\0")  # the kernel is known by an address


def kernel():
    import pycoll._cuda  # noqa: F401  # knows the bodies

    name = b"run_body<cuda_stand_in::Meeting>(cuda_stand_in::Meeting)"
    getattr(runtime.library(), "__cudaRegisterFunction")(None, ctypes.byref(KERNEL), None, name, 0, *[None] * 5)
    return ctypes.byref(KERNEL)


def meet(places, first, value, blocks=1, abort=0, stream=DEFAULT):
    """Launches it; returns what its blocks will have seen."""
    sums = DeviceArray(np.full(blocks, 77, np.uint64), stream=stream)
    address, count = places if isinstance(places, tuple) else (places.address, places.size)
    parameter = Meeting(address, count, first, value, abort, sums.address)
    parameters = (ctypes.c_void_p * 1)(ctypes.addressof(parameter))
    call("cudaLaunchKernel", kernel(), Dim3(blocks, 1, 1), Dim3(256, 1, 1), parameters, 0, handle_of(stream))
    return sums


def places(count):
    made = DeviceArray(np.zeros(count, np.uint64))
    call("cudaDeviceSynchronize")
    return made
