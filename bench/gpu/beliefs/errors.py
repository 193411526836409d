"""What invalid calls return, and what is left of a context after a kernel's fault."""

import ctypes

from cuda_stand_in import runtime
from cuda_stand_in.runtime import CudaError, call

from .gpu import PORTABLE_AND_MAPPED, Gpu, allocate, launch, new_event, new_stream, spare_mps
from .table import USUAL, answer_of, answers, experiment

NO_SUCH_DEVICE = 1000
NO_MEMORY = 8  # an address


def answer_of_launch(gpu: Gpu, stream: int, to: int = 0, **shape: int) -> str:
    """to: where the kernel writes, if not to a word of its own."""
    try:
        launch("copy", stream, to or gpu.word(), gpu.one, **shape)
    except CudaError as error:
        return error.name
    return "cudaSuccess"


def last_error() -> str:
    return runtime.library().cudaGetErrorName(runtime.library().cudaGetLastError()).decode()


@experiment()
def invalid_calls(gpu: Gpu) -> None:
    """Invalid calls return the stand-in's errors, and the context stays usable."""
    stream, event, memory = new_stream(), new_event(), allocate()
    out, pageable = ctypes.byref(ctypes.c_void_p()), ctypes.create_string_buffer(8)
    launch("copy", stream, memory, gpu.one)  # which registers the words
    call("cudaEventRecord", event, stream)
    call("cudaStreamSynchronize", stream)
    refused = [
        ("of no device", "InvalidDevice", "cudaSetDevice", NO_SUCH_DEVICE),
        ("of a petabyte", "MemoryAllocation", "cudaMalloc", out, 1 << 50),
        ("in no direction", "InvalidMemcpyDirection", "cudaMemcpyAsync", memory, pageable, 8, 9, stream),
        ("of pageable memory", "InvalidValue", "cudaMemsetAsync", pageable, 0, 8, stream),
        ("twice", "HostMemoryAlreadyRegistered", "cudaHostRegister", gpu.words, 8, PORTABLE_AND_MAPPED),
        ("of pageable memory", "HostMemoryNotRegistered", "cudaHostUnregister", pageable),
        ("of pageable memory", "InvalidValue", "cudaHostGetDevicePointer", out, pageable, 0),
        ("with unknown flags", "InvalidValue", "cudaStreamCreateWithFlags", out, 64),
        ("of events without timing", "InvalidResourceHandle", "cudaEventElapsedTime", out, event, event),
        ("to the own device", "InvalidDevice", "cudaDeviceEnablePeerAccess", 0, 0),
    ]
    with answers() as expect:
        for how, error, name, *arguments in refused:
            expect(f"{name} {how}", answer_of(name, *arguments), f"cudaError{error}")
        expect("a launch of no block", answer_of_launch(gpu, stream, blocks=0), "cudaErrorInvalidConfiguration")
        expect("a block of 2048 threads", answer_of_launch(gpu, stream, threads=2048), "cudaErrorInvalidConfiguration")
        expect("a valid launch after them", answer_of_launch(gpu, stream), "cudaSuccess")
        call("cudaStreamSynchronize", stream)


@experiment()
def kept_error(gpu: Gpu) -> None:
    """cudaGetLastError returns a call's error once, even after calls that succeeded."""
    stream = new_stream()
    runtime.library().cudaSetDevice(NO_SUCH_DEVICE)
    call("cudaStreamSynchronize", stream)
    with answers() as expect:
        expect("the first call", last_error(), "cudaErrorInvalidDevice")
        expect("the second call", last_error(), "cudaSuccess")


# The stand-in would report the address and end the process, so there the fault is a planned one.
@experiment(USUAL | {"STAND_IN_FAIL": "kernel:1"})
def sticky_error(gpu: Gpu) -> None:
    """After a kernel's illegal access every call fails with that error, cudaGetDevice too."""
    spare_mps()
    stream, event = new_stream(), new_event()
    launched = answer_of_launch(gpu, stream, to=NO_MEMORY)
    if launched not in ("cudaSuccess", "cudaErrorIllegalAddress"):  # the kernel may have run already
        raise CudaError("cudaLaunchKernel", launched)
    out = ctypes.byref(ctypes.c_void_p())
    calls = [
        ("cudaStreamSynchronize", stream),
        ("cudaEventRecord", event, stream),
        ("cudaEventQuery", event),
        ("cudaMalloc", out, 8),
        ("cudaGetDevice", out),
        ("cudaSetDevice", 0),
        ("cudaThreadExchangeStreamCaptureMode", ctypes.byref(ctypes.c_int())),
        ("cudaStreamDestroy", stream),
    ]
    with answers() as expect:
        for name, *arguments in calls:
            expect(name, answer_of(name, *arguments), "cudaErrorIllegalAddress")
        expect("cudaGetLastError", last_error(), "cudaErrorIllegalAddress")
