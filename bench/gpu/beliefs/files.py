"""Device memory that processes share through a file descriptor, as pycoll does where IPC is not permitted."""

import ctypes
import os
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle

from cuda_stand_in.runtime import call

from .gpu import Gpu, driver_function, launch, new_stream
from .processes import OWNERS, Refused, read_by_kernel, what_goes_wrong
from .table import Found, experiment, want

PINNED = DESCRIPTOR = DEVICE = 1  # CU_MEM_ALLOCATION_TYPE_, CU_MEM_HANDLE_TYPE_POSIX_FILE_, CU_MEM_LOCATION_TYPE_
READ_AND_WRITE = 3  # CU_MEM_ACCESS_FLAGS_PROT_READWRITE


def call_driver(name: str, *arguments: object) -> None:
    wide = [ctypes.c_uint64(each) if isinstance(each, int) else each for each in arguments]
    if error := driver_function(name)(*wide):
        raise Refused(f"{name} returned {error}")


def get_from_driver(name: str, *arguments: object) -> int:
    result = ctypes.c_uint64()
    call_driver(name, ctypes.byref(result), *arguments)
    return result.value


def mapped(handle: int, size: int) -> int:
    address = get_from_driver("cuMemAddressReserve", size, 0, 0, 0)
    call_driver("cuMemMap", address, size, 0, handle, 0)
    call_driver("cuMemSetAccess", address, size, (ctypes.c_int * 3)(DEVICE, 0, READ_AND_WRITE), 1)
    return address


@experiment()
def file_descriptors(gpu: Gpu) -> Found:
    """Another process on the GPU maps memory of cuMemCreate by its file descriptor, and reads and writes it."""

    def own(pipe: Connection) -> int:
        call("cudaSetDevice", 0)
        kind = (ctypes.c_int * 8)(PINNED, DESCRIPTOR, DEVICE, 0)  # CUmemAllocationProp
        size = get_from_driver("cuMemGetAllocationGranularity", kind, 0)
        handle = get_from_driver("cuMemCreate", size, kind, 0)
        memory = mapped(handle, size)
        descriptor = get_from_driver("cuMemExportToShareableHandle", handle, DESCRIPTOR, 0)
        launch("copy", new_stream(), memory, gpu.word(OWNERS))
        call("cudaDeviceSynchronize")
        pipe.send(size)
        send_handle(pipe, descriptor, os.getppid())
        pipe.recv()
        return read_by_kernel(gpu, memory)

    try:
        with gpu.fork(own) as owner:
            call("cudaSetDevice", 0)
            size = owner.receive()
            handle = get_from_driver("cuMemImportFromShareableHandle", recv_handle(owner.pipe), DESCRIPTOR)
            wrong = what_goes_wrong(gpu, mapped(handle, size), owner)
    except Refused as refused:
        return Found(f"no, {refused}", "STAND_IN_NO_FILES=1")
    want(not wrong, wrong)
    return Found("yes", "STAND_IN_NO_FILES=0")
