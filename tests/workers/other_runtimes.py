"""For each belief of bench/gpu/beliefs a runtime in which it is false: the stand-in with a setting, or with a call
replaced. As a program, it runs each experiment on its runtime and prints what that says."""

import ctypes
import dataclasses
import functools
import os
from collections.abc import Callable
from typing import Any
from unittest import mock

from cuda_stand_in import runtime
from gpu.beliefs.__main__ import EXPERIMENTS, ON_A_STAND_IN, check
from gpu.beliefs.gpu import Waits
from gpu.beliefs.kernels import kernel
from gpu.beliefs.processes import SHARED_WORDS
from gpu.figures import judge

# A wait that must end in vain is short, and one that must not is long: the machine's load changes neither.
SOMETHING_HAPPENS = dataclasses.replace(ON_A_STAND_IN, glance=ON_A_STAND_IN.patience)
NOTHING_HAPPENS = dataclasses.replace(ON_A_STAND_IN, patience=0.02)

stand_in = runtime.library
kept: list[Any] = []  # by the calls below, in the process of one experiment


class Other:
    """seen: a part of what the experiment must say. changes: the stand-in's variables, and functions by their names."""

    def __init__(self, seen: str, waits: Waits = SOMETHING_HAPPENS, **changes: str | Callable[..., int]) -> None:
        self.seen, self.waits, self._changes = seen, waits, changes
        self.variables = {name: value for name, value in changes.items() if isinstance(value, str)}

    def __getattr__(self, name: str) -> Any:
        return self._changes.get(name) or getattr(stand_in(), name)


def does_nothing(*_: object) -> int:
    return 0


def gives(value: int, result: Any, *_: object) -> int:
    result._obj.value = value
    return 0


def sets_attribute(number: int, result: Any, asked: ctypes.c_uint64, device: object) -> int:
    return gives(1, result) if asked.value == number else stand_in().cudaDeviceGetAttribute(result, asked, device)


def gives_other_memory(result: Any, *_: object) -> int:
    kept.append(ctypes.create_string_buffer(4096))
    return gives(ctypes.addressof(kept[-1]), result)


def copies_later(*arguments: object) -> int:
    kept.append(arguments)
    return 0


def copies_now() -> int:
    while kept:
        stand_in().cudaMemcpyAsync(*kept.pop())
    return stand_in().cudaDeviceSynchronize()


def reads_at_the_call(to: object, source: ctypes.c_uint64, size: ctypes.c_uint64, *rest: object) -> int:
    return stand_in().cudaMemcpyAsync(to, ctypes.string_at(source.value, size.value), size, *rest)


def launches_with_a_slow_clock(function: ctypes.c_void_p, grid: Any, block: Any, parameters: Any, *rest: object) -> int:
    if function.value == kernel("wait").value:
        (ctypes.c_uint64 * 5).from_address(parameters[0])[4] *= 2
    return stand_in().cudaLaunchKernel(function, grid, block, parameters, *rest)


def launches_on_any_stream(*arguments: object) -> int:
    stream = ctypes.c_void_p()
    stand_in().cudaStreamCreateWithFlags(ctypes.byref(stream), 1)
    return stand_in().cudaLaunchKernel(*arguments[:-1], stream)


def loses_copy_kernels(function: ctypes.c_void_p, *rest: object) -> int:
    return 0 if function.value == kernel("copy").value else stand_in().cudaLaunchKernel(function, *rest)


def opens_and_keeps(result: Any, *rest: object) -> int:
    kept.append(result._obj)
    return stand_in().cudaIpcOpenMemHandle(result, *rest)


def launches_without_dead_memory(*arguments: object) -> int:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # the owner is gone
        for opened in kept:
            stand_in().cudaMemsetAsync(opened, 0, ctypes.c_size_t(8 * SHARED_WORDS), arguments[-1])
    return stand_in().cudaLaunchKernel(*arguments)


def allocates(result: Any, *_: object) -> int:
    return stand_in().cudaMalloc(result, ctypes.c_size_t(8 * SHARED_WORDS))


LOST_WITH_ITS_OWNER = Other(
    "a kernel read 0x0", cudaIpcOpenMemHandle=opens_and_keeps, cudaLaunchKernel=launches_without_dead_memory
)
OTHERS = {
    "kernel_image": Other("at compute capability 9.0 a launch gave", cudaLaunchKernel=lambda *_: 209),
    "contexts": Other("a context before cudaSetDevice", cudaGetDevice=lambda _: stand_in().cudaSetDevice(0)),
    "thread_device": Other("a new thread had device 1", cudaGetDevice=functools.partial(gives, 1)),
    "no_watchdog": Other("is set", cudaDeviceGetAttribute=functools.partial(sets_attribute, 17)),
    "host_words": Other(
        "no sign of a kernel",
        dataclasses.replace(ON_A_STAND_IN, spin=0.05),
        cudaHostGetDevicePointer=gives_other_memory,
    ),
    "host_address": Other("gave another", cudaHostGetDevicePointer=gives_other_memory),
    "pageable_source": Other("written after the call", cudaMemcpyAsync=copies_later, cudaDeviceSynchronize=copies_now),
    "pageable_target": Other("while its stream was busy", cudaMemcpyAsync=copies_later),
    "pinned_source": Other("8 bytes of pinned memory were read at the call", cudaMemcpyAsync=reads_at_the_call),
    "free_waits": Other("returned while a kernel ran", cudaFree=does_nothing),
    "pool_order": Other("waited", NOTHING_HAPPENS, cudaFreeAsync=lambda *_: stand_in().cudaDeviceSynchronize()),
    "pointer_kinds": Other("a pool gave unregistered, not device", cudaPointerGetAttributes=does_nothing),
    "concurrent_kernels": Other("waited for the first's", NOTHING_HAPPENS, STAND_IN_ONE_QUEUE="1"),
    "one_queue": Other("overtook", STAND_IN_ONE_QUEUE="0"),
    "resident_blocks": Other(
        "waited in vain", NOTHING_HAPPENS, cudaOccupancyMaxActiveBlocksPerMultiprocessor=functools.partial(gives, 3)
    ),
    "kernel_clock": Other("a wait of 0.05 s took", NOTHING_HAPPENS, cudaLaunchKernel=launches_with_a_slow_clock),
    "lazy_loading": Other("ran beside another", STAND_IN_LAZY="0"),
    "preloading": Other("waited for a running kernel", NOTHING_HAPPENS, cudaFuncGetAttributes=does_nothing),
    "launch_queue": Other("did not block", cudaLaunchKernel=loses_copy_kernels),
    "blocked_threads": Other("the query returned", cudaEventQuery=does_nothing),
    "ipc": Other("a kernel read 0xffff", cudaIpcOpenMemHandle=allocates),
    "ipc_refusals": Other("memory of a pool gave cudaSuccess", cudaMallocAsync=allocates),
    "file_descriptors": Other("a kernel read 0x0", cudaLaunchKernel=loses_copy_kernels),
    "dead_peer": LOST_WITH_ITS_OWNER,
    "dead_peer_on_another_gpu": LOST_WITH_ITS_OWNER,
    "dead_peer_under_mps": LOST_WITH_ITS_OWNER,
    "time_slices": Other(
        "the attribute is 1", NOTHING_HAPPENS, cudaDeviceGetAttribute=functools.partial(sets_attribute, 133)
    ),
    "mps": Other("the attribute is 0, and the shortest round trip", cudaDeviceGetAttribute=does_nothing),
    "stream_order": Other("ran beside the first", cudaLaunchKernel=launches_on_any_stream),
    "legacy_stream": Other(
        "a blocking stream did not wait", cudaStreamCreate=lambda made: stand_in().cudaStreamCreateWithFlags(made, 1)
    ),
    "event_order": Other("went on before the event", cudaStreamWaitEvent=does_nothing),
    "queries": Other("an event behind a kernel gave cudaSuccess", cudaEventQuery=does_nothing),
    "destroyed_stream": Other("was not run", NOTHING_HAPPENS, cudaLaunchKernel=loses_copy_kernels),
    "invalid_calls": Other("cudaHostUnregister of pageable memory gave cudaSuccess", cudaHostUnregister=does_nothing),
    "kept_error": Other("the second call gave", cudaGetLastError=lambda: stand_in().cudaPeekAtLastError()),
    "sticky_error": Other("cudaGetDevice gave cudaSuccess", cudaGetDevice=does_nothing),
    "replay": Other("ran during the capture", cudaStreamBeginCapture=does_nothing, cudaStreamEndCapture=does_nothing),
    "capture_refusals": Other(
        "cudaMalloc gave cudaSuccess",
        cudaStreamBeginCapture=lambda stream, _: stand_in().cudaStreamBeginCapture(stream, 2),
    ),
    "relaxed_thread": Other("in the relaxed mode gave", cudaThreadExchangeStreamCaptureMode=does_nothing),
}

if __name__ == "__main__":
    for experiment in EXPERIMENTS:
        if other := OTHERS.get(experiment.name):
            runtime.library = lambda other=other: other
            with mock.patch.dict(os.environ, other.variables):
                judge(check(experiment, other.waits))
