"""What experiments are made of: words that host and kernels share, kernels that hold up a stream, and two waits.

No experiment compares times to learn an order. A kernel holds up a stream until the host lets it go, and meanwhile the
host looks at what has happened.
"""

import contextlib
import ctypes
import functools
import mmap
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from multiprocessing.connection import Connection
from threading import Thread
from typing import Any

from cuda_stand_in import runtime
from cuda_stand_in.runtime import call, get

from . import kernels
from .child import Child
from .table import NotChecked, answer_of, want

CAME, GAVE_UP = 1, 2  # as in bodies.h
THREADS = 256  # of a block
LEGACY = 1  # cudaStreamLegacy
BY_ADDRESS = 4  # cudaMemcpyDefault
PORTABLE_AND_MAPPED = 3  # the flags with which pycoll registers memory
MPS_ENABLED = 133  # cudaDevAttrMpsEnabled
WORDS = 512


@dataclass(frozen=True)
class Waits:
    """Seconds."""

    patience: float  # for what should happen
    glance: float  # for what should not
    spin: float  # after which a kernel that waits ends by itself
    process: float  # for a whole experiment


class Dim3(ctypes.Structure):
    _fields_ = (("x", ctypes.c_uint), ("y", ctypes.c_uint), ("z", ctypes.c_uint))


class Word:
    """64 bits of registered host memory. A kernel gets its device address, and its truth is that of its value."""

    def __init__(self, gpu: Gpu, index: int) -> None:
        self._gpu, self._index = gpu, index

    @property
    def value(self) -> int:
        return self._gpu.words[self._index]

    def set(self, value: int = 1) -> None:
        self._gpu.words[self._index] = value

    def __bool__(self) -> bool:
        return self.value != 0

    def __index__(self) -> int:
        return self._gpu.words_on_device + 8 * self._index


class Gpu:
    """The current device. To make this calls nothing of CUDA, so an experiment can still fork."""

    def __init__(self, waits: Waits) -> None:
        self.waits = waits
        self.words = (ctypes.c_uint64 * WORDS).from_buffer(mmap.mmap(-1, 8 * WORDS))
        self._unused = list(range(WORDS))
        self.one = self.word(1)

    def fork(self, work: Callable[[Connection], object]) -> Child:
        """A second process, which shares the words that there are so far."""
        theirs, self._unused = self._unused[::2], self._unused[1::2]

        def begin(pipe: Connection) -> object:
            self._unused = theirs
            return work(pipe)

        return Child(begin, self.waits.process)

    @functools.cached_property
    def words_on_device(self) -> int:
        call("cudaHostRegister", self.words, ctypes.sizeof(self.words), PORTABLE_AND_MAPPED)
        return get("cudaHostGetDevicePointer", ctypes.c_void_p, self.words, 0)

    def word(self, value: int = 0) -> Word:
        made = Word(self, self._unused.pop())
        made.set(value)
        return made

    def soon(self, happened: Callable[[], object] | Word) -> bool:
        """Whether what should happen does."""
        return within(self.waits.patience, happened)

    def at_a_glance(self, happened: Callable[[], object] | Word) -> bool:
        """Whether what should not happen does."""
        return within(self.waits.glance, happened)

    def mark(self, stream: int) -> Word:
        """A word that a kernel sets when the stream has come so far."""
        reached = self.word()
        launch("copy", stream, reached, self.one)
        answer_of("cudaStreamQuery", stream)  # under WSL, launches are collected until somebody asks
        return reached

    @contextlib.contextmanager
    def holding(self, stream: int) -> Iterator[None]:
        """A kernel runs on the stream meanwhile. Memory and streams are made before: that may wait for kernels."""
        begun, ended, go = self.word(), self.word(), self.word()
        launch("wait", stream, begun, ended, go, 1, int(self.waits.spin * 1e9))
        try:
            answer_of("cudaStreamQuery", stream)
            want(within(self.waits.spin, begun), "the host saw no sign of a kernel that it had launched")
            yield
        finally:
            # Whatever else was seen, it was seen without the kernel.
            early = bool(ended)
            go.set()
            want(not early, f"the host was held up until a waiting kernel gave up after {self.waits.spin:g} s")
        within(self.waits.spin, ended)
        want(ended.value == CAME, "a running kernel did not see a word that the host had written")


def within(seconds: float, happened: Callable[[], object] | Word) -> bool:
    look = happened.__bool__ if isinstance(happened, Word) else happened
    deadline = time.monotonic() + seconds
    while not look() and time.monotonic() < deadline:
        time.sleep(0.001)
    return bool(look())


def in_thread(work: Callable[[], Any]) -> Future[Any]:
    """For a call that may block."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


def launch(name: str, stream: int, *fields: int | Word, blocks: int = 1, threads: int = THREADS) -> None:
    """fields: those of the kernel's body in bodies.h."""
    kernel = kernels.kernel(name)
    body = (ctypes.c_uint64 * len(fields))(*map(int, fields))
    parameters = (ctypes.c_void_p * 1)(ctypes.addressof(body))
    call("cudaLaunchKernel", kernel, Dim3(blocks, 1, 1), Dim3(threads, 1, 1), parameters, 0, stream)


def new_stream() -> int:
    """Not ordered with the legacy stream, as pycoll's are."""
    return get("cudaStreamCreateWithFlags", ctypes.c_void_p, 1)


def new_event() -> int:
    """Without timing, as pycoll's are."""
    return get("cudaEventCreateWithFlags", ctypes.c_void_p, 2)


def allocate(count: int = 1, value: int = 0) -> int:
    """Words of cudaMalloc that all have the value."""
    memory = get("cudaMalloc", ctypes.c_void_p, 8 * count)
    call("cudaMemcpy", memory, (ctypes.c_uint64 * count)(*[value] * count), 8 * count, BY_ADDRESS)
    call("cudaDeviceSynchronize")
    return memory


def read(memory: int, count: int = 1) -> list[int]:
    """Words of device memory, once the device has done all its work."""
    host = (ctypes.c_uint64 * count)()
    call("cudaDeviceSynchronize")
    call("cudaMemcpy", host, memory, 8 * count, BY_ADDRESS)
    return list(host)


def attribute(number: int) -> int:
    return get("cudaDeviceGetAttribute", ctypes.c_int, number, 0)


def driver_function(name: str) -> Callable[..., int]:
    """As of CUDA 12.0. Before 12.5 the runtime takes no version."""
    function = ctypes.c_void_p()
    if hasattr(runtime.library(), "cudaGetDriverEntryPointByVersion"):
        call("cudaGetDriverEntryPointByVersion", name.encode(), ctypes.byref(function), 12000, 0, None)
    else:
        call("cudaGetDriverEntryPoint", name.encode(), ctypes.byref(function), 0, None)
    return ctypes.CFUNCTYPE(ctypes.c_int)(function.value)


def says_mps() -> bool:
    """As pycoll asks: before CUDA 12.3 the question is refused, which counts as no."""
    enabled = ctypes.c_int()
    answer_of("cudaDeviceGetAttribute", ctypes.byref(enabled), MPS_ENABLED, 0)
    return bool(enabled.value)


def spare_mps() -> None:
    """Called before a fault or a kill, which under MPS can reach all programs that share the service."""
    if says_mps():
        raise NotChecked("it could end the kernels of others who use this machine's MPS")


def need_two_gpus() -> None:
    if get("cudaGetDeviceCount", ctypes.c_int) < 2:
        raise NotChecked("one GPU only")
