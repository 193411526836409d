"""Arrays, streams and events of CUDA devices, the stand-in's or real ones, without torch or CuPy."""

import contextlib
import ctypes
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from .runtime import CudaError, allocate, call, free, get, has_context, let_go

DEFAULT, PER_THREAD = 1, 2  # streams, as __cuda_array_interface__ names them
TO_DEVICE, TO_HOST, INSIDE = 1, 2, 3

_called: list[Any] = []  # kept for good: a stream comes to its work even when it has been destroyed


def call_on(stream: int, function: Callable[[], object]) -> None:
    """As Stream.call(), on the stream with this handle."""
    callback = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: function())
    _called.append(callback)
    call("cudaLaunchHostFunc", stream, callback, 0)


class Stream:
    """A stream of the current device; blocking: ordered with the default stream, as cudaStreamCreate's are."""

    def __init__(self, blocking: bool = False) -> None:
        self.handle = get("cudaStreamCreateWithFlags", ctypes.c_void_p, 0 if blocking else 1)

    def synchronize(self) -> None:
        call("cudaStreamSynchronize", self.handle)

    def wait(self, event: Event) -> None:
        call("cudaStreamWaitEvent", self.handle, event.handle, 0)

    def is_done(self) -> bool:
        return _is_done("cudaStreamQuery", self.handle)

    def call(self, function: Callable[[], object]) -> None:
        """Calls a function when the stream comes to it, from another thread."""
        call_on(self.handle, function)

    def __del__(self) -> None:
        if hasattr(self, "handle") and not sys.is_finalizing():
            let_go("cudaStreamDestroy", self.handle)


class Event:
    """Recorded on a stream when it is made."""

    def __init__(self, stream: Stream | int = DEFAULT) -> None:
        self.handle = get("cudaEventCreateWithFlags", ctypes.c_void_p, 0)
        call("cudaEventRecord", self.handle, handle_of(stream))

    def synchronize(self) -> None:
        call("cudaEventSynchronize", self.handle)

    def is_done(self) -> bool:
        return _is_done("cudaEventQuery", self.handle)

    def milliseconds_since(self, begin: Event) -> float:
        return get("cudaEventElapsedTime", ctypes.c_float, begin.handle, self.handle)

    def __del__(self) -> None:
        if hasattr(self, "handle") and not sys.is_finalizing():
            let_go("cudaEventDestroy", self.handle)


@contextlib.contextmanager
def _current(device: int) -> Iterator[None]:
    """The calling thread's device meanwhile, whose default stream is meant. No context is made on another one."""
    before = get("cudaGetDevice", ctypes.c_int)
    if before != device:
        used = has_context(before)
        call("cudaSetDevice", device)
    try:
        yield
    finally:
        if before != device and used:
            call("cudaSetDevice", before)


class _Memory:
    """Of a device, freed with the last array that uses it: in the order of `stream`, as torch and CuPy do it.

    Work of other streams that still uses it then is reported.
    """

    def __init__(self, bytes: int, device: int, stream: Stream | int) -> None:
        self.device, self.stream = device, stream
        with _current(device):
            self.address = allocate(bytes, handle_of(stream))

    def __del__(self) -> None:
        if getattr(self, "address", 0) and not sys.is_finalizing():  # the end of a process takes all, in any order
            with contextlib.suppress(CudaError), _current(self.device):  # a device that has failed frees nothing
                free(self.address, handle_of(self.stream))


class _Foreign:
    """Memory that somebody else frees, once `owner` is gone."""

    def __init__(self, owner: Any, device: int) -> None:
        self.owner, self.device = owner, device


class DeviceArray:
    """A copy of a NumPy array (or of what numpy.asarray takes) on a device.

    It has NumPy's shape, dtype, strides and views: x[2:], x.reshape(3, 4). get() brings it back. stream: the one on
    which it is made, read and written, and which its __cuda_array_interface__ names.
    """

    def __init__(self, x: Any, device: int = 0, stream: Stream | int = DEFAULT) -> None:
        host = np.ascontiguousarray(x).reshape(np.shape(x))
        self._use(_Memory(host.nbytes, device, stream), None, stream)
        # Only says where elements are. The host cannot read them: any attempt ends the process.
        self._layout = _at(self._memory.address, host.shape, host.dtype)
        self.set(host)

    def _use(self, memory: _Memory, layout: Any, stream: Stream | int) -> DeviceArray:
        self._memory, self._layout, self.stream = memory, layout, stream
        return self

    def _view(self, layout: np.ndarray) -> DeviceArray:
        return DeviceArray.__new__(DeviceArray)._use(self._memory, layout, self.stream)

    @classmethod
    def of(cls, x: Any, stream: Stream | int = DEFAULT) -> DeviceArray:
        """The memory of anything that is contiguous and has a __cuda_array_interface__."""
        facts = x.__cuda_array_interface__
        layout = _at(facts["data"][0], facts["shape"], np.dtype(facts["typestr"]))
        return cls.__new__(cls)._use(_Foreign(x, _owner(facts["data"][0])), layout, stream)

    shape = property(lambda self: self._layout.shape)
    dtype = property(lambda self: self._layout.dtype)
    strides = property(lambda self: self._layout.strides)
    size = property(lambda self: self._layout.size)
    nbytes = property(lambda self: self._layout.nbytes)
    address = property(lambda self: self._layout.__array_interface__["data"][0] if self.size else 0)

    def __len__(self) -> int:
        return len(self._layout)

    def __repr__(self) -> str:
        return f"DeviceArray({self.dtype}{list(self.shape)} at {self.address:#x})"

    def __getitem__(self, part: Any) -> DeviceArray:
        key = part if isinstance(part, tuple) else (part,)
        return self._view(self._layout[key if ... in key else (*key, ...)])  # with ... never a number, always a view

    def reshape(self, *shape: Any) -> DeviceArray:
        layout = self._layout.view()
        layout.shape = shape[0] if shape and isinstance(shape[0], tuple) else shape  # raises where it would copy
        return self._view(layout)

    def on(self, stream: Stream | int) -> DeviceArray:
        """The same memory, used on another stream."""
        return DeviceArray.__new__(DeviceArray)._use(self._memory, self._layout, stream)

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        contiguous = self._layout.flags.c_contiguous
        return {
            "shape": self.shape,
            "typestr": self.dtype.str,
            "data": (self.address, False),
            "strides": None if contiguous else self.strides,
            "stream": handle_of(self.stream),
            "version": 3,
        }

    def get(self) -> np.ndarray:
        """The elements, once the stream has come so far."""
        if not self.size:
            return np.empty(self.shape, self.dtype)
        spans = [stride * (count - 1) for stride, count in zip(self.strides, self.shape, strict=True)]
        first = self.address + sum(span for span in spans if span < 0)
        raw = np.empty(sum(map(abs, spans)) + self.dtype.itemsize, np.uint8)
        with _current(self._memory.device):
            call("cudaMemcpyAsync", raw.ctypes.data, first, raw.nbytes, TO_HOST, handle_of(self.stream))
            call("cudaStreamSynchronize", handle_of(self.stream))
        host = np.ndarray(self.shape, self.dtype, raw, self.address - first, self.strides)
        return np.ascontiguousarray(host).reshape(self.shape)

    def set(self, x: Any) -> None:
        """Overwrites the elements, of contiguous memory, in the order of the stream."""
        host = np.ascontiguousarray(np.broadcast_to(np.asarray(x, self.dtype), self.shape))
        if not self._layout.flags.c_contiguous:
            raise ValueError(f"set: {self!r} is not contiguous")
        if self.size:
            with _current(self._memory.device):
                call("cudaMemcpyAsync", self.address, host.ctypes.data, host.nbytes, TO_DEVICE, handle_of(self.stream))


class _Attributes(ctypes.Structure):
    """cudaPointerAttributes."""

    _fields_ = (("type", ctypes.c_int), ("device", ctypes.c_int), ("rest", ctypes.c_long * 16))


def _owner(address: int) -> int:
    found = _Attributes()
    call("cudaPointerGetAttributes", ctypes.byref(found), address)
    return found.device


def handle_of(stream: Stream | int) -> int:
    return stream.handle if isinstance(stream, Stream) else stream


def _at(address: int, shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """An array that is said to lie at an address."""
    bytes = max(1, int(np.prod(shape)) * dtype.itemsize)
    memory = (ctypes.c_ubyte * bytes).from_address(address) if address else np.empty(bytes, np.uint8)
    return np.ndarray(shape, dtype, memory)


def _is_done(query: str, handle: int) -> bool:
    try:
        call(query, handle)
    except CudaError as error:
        if error.name != "cudaErrorNotReady":
            raise
        return False
    return True
