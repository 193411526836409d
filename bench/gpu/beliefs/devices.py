"""Which calls make a context, and which devices run pycoll's kernels."""

import ctypes

from cuda_stand_in.runtime import call, get

from .errors import answer_of_launch
from .gpu import Gpu, attribute, driver_function, in_thread, need_two_gpus, new_stream
from .table import LAZY, USUAL, Found, experiment, want

RUN_TIME_LIMIT, MAJOR, MINOR = 17, 75, 76  # cudaDevAttrKernelExecTimeout, cudaDevAttrComputeCapability...


def has_context(device: int) -> bool:
    """Asks the driver, as pycoll does."""
    active = ctypes.c_int()
    error = driver_function("cuDevicePrimaryCtxGetState")(device, ctypes.byref(ctypes.c_uint()), ctypes.byref(active))
    want(not error, f"cuDevicePrimaryCtxGetState returned {error}")
    return bool(active.value)


@experiment(USUAL | LAZY)  # loaded eagerly, a kernel without an image may fail any call
def kernel_image(gpu: Gpu) -> Found:
    """Kernels that are compiled as those of pycoll's wheels run on this device, as they do from compute capability 7.0
    on."""
    major, minor = attribute(MAJOR), attribute(MINOR)
    came = answer_of_launch(gpu, new_stream())
    wanted = "cudaSuccess" if major >= 7 else "cudaErrorNoKernelImageForDevice"
    want(came == wanted, f"at compute capability {major}.{minor} a launch gave {came}, not {wanted}")
    call("cudaDeviceSynchronize")
    return Found(f"{'yes' if major >= 7 else 'no'}, it has {major}.{minor}", f"STAND_IN_CAPABILITY={major}{minor}")


@experiment()
def contexts(gpu: Gpu) -> None:
    """cudaSetDevice makes a context; to count the devices, or to ask for the current one or its attributes, does
    not."""
    get("cudaGetDeviceCount", ctypes.c_int)
    get("cudaGetDevice", ctypes.c_int)
    attribute(MAJOR)
    want(not has_context(0), "there was a context before cudaSetDevice")
    call("cudaSetDevice", 0)
    want(has_context(0), "there was no context after cudaSetDevice")


@experiment()
def thread_device(gpu: Gpu) -> None:
    """A new thread's device is 0 whatever its parent chose, and work on device 1 makes no context on device 0."""
    need_two_gpus()
    call("cudaSetDevice", 1)
    stream = new_stream()
    gpu.mark(stream)
    call("cudaStreamSynchronize", stream)
    device = in_thread(lambda: get("cudaGetDevice", ctypes.c_int)).result()
    want(device == 0, f"a new thread had device {device}")
    want(not has_context(0), "there was a context on device 0")


@experiment()
def no_watchdog(gpu: Gpu) -> None:
    """No display watchdog ends a kernel that waits for a late rank."""
    want(not attribute(RUN_TIME_LIMIT), "cudaDevAttrKernelExecTimeout is set")
