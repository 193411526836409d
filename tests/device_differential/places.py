"""Where a program's arrays lie: in host memory or on a device, as arrays of torch or of NumPy and CuPy.

CuPy's kernels do not run on the mock, and torch's operations wait for their stream there. So the libraries only
allocate and make views, and the runtime itself writes and reads, without ever making the host wait.
"""

import contextlib
import ctypes
import math
from collections.abc import Iterator
from typing import Any

import cupy
import numpy as np
import torch
from cuda_stand_in import arrays, runtime

import pycoll

from .draw import Array, dtype_of

PAUSE = 3000  # These microseconds pass before a late write.
PINNED = 64 << 20  # These bytes hold all that one program reads.


def view(memory: Any, dtype: str, array: Array) -> Any:
    """`memory` has bytes."""
    elements = memory.view(getattr(torch, dtype) if isinstance(memory, torch.Tensor) else dtype_of(dtype))
    step = 2 if array.form == "strided" else 1
    flat = elements[array.start : array.start + step * math.prod(array.shape) : step]
    if array.form == "transposed" and len(array.shape) == 2:
        return flat.reshape(array.shape[::-1]).T
    return flat.reshape(array.shape)


def span(x: Any) -> tuple[int, int]:
    """The address and the bytes of a contiguous array."""
    if isinstance(x, torch.Tensor):
        return x.data_ptr(), x.nbytes
    return (x.ctypes.data if isinstance(x, np.ndarray) else x.data.ptr), x.nbytes


def device_of(x: Any) -> int | None:
    if isinstance(x, torch.Tensor):
        return x.device.index
    return None if isinstance(x, np.ndarray) else x.device.id


class Host:
    """Host memory, which has no streams."""

    device: int | None = None

    def __init__(self, library: str) -> None:
        self.library = library

    def use(self, stream: str, *, other_device: bool = False) -> None:
        """Makes a stream the current one of the arrays' device, and that device or another the current one."""

    def is_unmoved(self) -> bool:
        """Whether the current device and stream are still those of use()."""
        return True

    def follow(self, stream: str) -> None:
        """Makes the current stream wait for another."""

    def pause(self) -> None:
        """Holds back what comes next on the current stream."""

    def finish(self) -> None:
        """Waits until all that read() has returned is filled in."""

    @contextlib.contextmanager
    def passing_stream(self) -> Iterator[None]:
        """A stream that is current meanwhile, and then finished and dropped."""
        yield

    def allocate(self, nbytes: int) -> Any:
        return torch.empty(nbytes, dtype=torch.uint8) if self.library == "torch" else np.empty(nbytes, np.uint8)

    def allocate_symmetric(self, comm: pycoll.Communicator, nbytes: int) -> Any:
        dtype = torch.uint8 if self.library == "torch" else np.uint8
        return comm.empty(nbytes, dtype, device=None if self.device is None else f"cuda:{self.device}")

    def write(self, x: Any, data: np.ndarray) -> None:
        ctypes.memmove(span(x)[0], data.ctypes.data, data.nbytes)

    def read(self, x: Any) -> np.ndarray:
        """The bytes that x has when the current stream has come so far."""
        return np.frombuffer(ctypes.string_at(*span(x)) if span(x)[1] else b"", np.uint8)


class Device(Host):
    """What the two libraries have in common."""

    device: int

    def __init__(self, library: str, device: int, other: int) -> None:
        super().__init__(library)
        self.device, self._other, self._used = device, other, 0
        self.chosen, self.bytes_read = {device, other}, 0
        self.devices = runtime.get("cudaGetDeviceCount", ctypes.c_int)
        runtime.call("cudaSetDevice", device)
        self._pinned = runtime.get("cudaHostAlloc", ctypes.c_void_p, PINNED, 0)
        self._streams = self._make_streams()
        self.use("default")

    def _make_streams(self) -> dict[str, Any]:
        raise NotImplementedError

    def _set_stream(self, stream: Any) -> None:
        raise NotImplementedError

    def _current_handle(self) -> int:
        raise NotImplementedError

    @contextlib.contextmanager
    def _on_device(self) -> Iterator[None]:
        before = runtime.get("cudaGetDevice", ctypes.c_int)
        runtime.call("cudaSetDevice", self.device)
        yield
        runtime.call("cudaSetDevice", before)

    def use(self, stream: str, *, other_device: bool = False) -> None:
        runtime.call("cudaSetDevice", self.device)
        self._set_stream(self._streams[stream])
        self._stream, self._handle = stream, self._current_handle()
        self._current = self._other if other_device else self.device
        runtime.call("cudaSetDevice", self._current)

    def is_unmoved(self) -> bool:
        current = runtime.get("cudaGetDevice", ctypes.c_int)
        with self._on_device():
            return (current, self._current_handle()) == (self._current, self._handle)

    def follow(self, stream: str) -> None:
        with self._on_device():
            self._set_stream(self._streams[stream])
            event = arrays.Event(self._current_handle())
            self._set_stream(self._streams[self._stream])
            runtime.call("cudaStreamWaitEvent", self._handle, event.handle, 0)

    def pause(self) -> None:
        with self._on_device():
            runtime.call("cudaLaunchHostFunc", self._handle, ctypes.CDLL(None).usleep, PAUSE)

    def finish(self) -> None:
        self.use("default")
        runtime.call("cudaDeviceSynchronize")
        self._used = 0

    @contextlib.contextmanager
    def passing_stream(self) -> Iterator[None]:
        with self._on_device():
            stream = self._make_streams()["side"]
            self._set_stream(stream)
        yield
        with self._on_device():
            stream.synchronize()
            self._set_stream(self._streams[self._stream])

    def write(self, x: Any, data: np.ndarray) -> None:
        with self._on_device():
            runtime.call("cudaMemcpyAsync", span(x)[0], data.ctypes.data, data.nbytes, arrays.TO_DEVICE, self._handle)

    def read(self, x: Any) -> np.ndarray:
        if device_of(x) is None:
            return super().read(x)
        (address, nbytes), copy = span(x), self._pinned + self._used
        self._used += nbytes
        self.bytes_read += nbytes
        assert self._used <= PINNED
        with self._on_device():
            runtime.call("cudaMemcpyAsync", copy, address, nbytes, arrays.TO_HOST, self._handle)
        return np.frombuffer((ctypes.c_ubyte * nbytes).from_address(copy), np.uint8)


class TorchDevice(Device):
    def _make_streams(self) -> dict[str, Any]:
        default = torch.cuda.default_stream()
        # This is what torch.cuda.ExternalStream makes of CUDA's handle.
        per_thread = torch.cuda.Stream(
            stream_id=arrays.PER_THREAD, device_index=self.device, device_type=default.device_type
        )
        sides = {"side": torch.cuda.Stream(), "other side": torch.cuda.Stream()}
        return {"default": default, "per-thread": per_thread, **sides}

    def _set_stream(self, stream: Any) -> None:
        torch.cuda.set_stream(stream)

    def _current_handle(self) -> int:
        return int(torch.cuda.current_stream().cuda_stream)

    def allocate(self, nbytes: int) -> Any:
        return torch.empty(nbytes, dtype=torch.uint8, device=f"cuda:{self.device}")


class CupyDevice(Device):
    def _make_streams(self) -> dict[str, Any]:
        streams = cupy.cuda.Stream
        sides = {"side": streams(non_blocking=True), "other side": streams()}
        return {"default": streams.null, "per-thread": streams.ptds, **sides}

    def _set_stream(self, stream: Any) -> None:
        stream.use()

    def _current_handle(self) -> int:
        return int(cupy.cuda.get_current_stream().ptr)

    def allocate(self, nbytes: int) -> Any:
        with self._on_device():
            return cupy.empty(nbytes, np.uint8)
