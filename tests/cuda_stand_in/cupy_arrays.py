"""As much of CuPy as pycoll asks for: arrays whose interface names the current stream, which is each thread's own."""

import ctypes
import sys
import threading
from types import SimpleNamespace
from typing import Any

from . import arrays
from .runtime import call, get

_thread = threading.local()


class Stream(arrays.Stream):
    def use(self) -> None:
        _thread.stream = self


class Device:
    def __init__(self, number: int) -> None:
        self.id = number

    def use(self) -> None:
        call("cudaSetDevice", self.id)

    def __enter__(self) -> None:
        self._before = Device(get("cudaGetDevice", ctypes.c_int))
        self.use()

    def __exit__(self, *_: object) -> None:
        self._before.use()


class ndarray:
    """Of the same memory as `x`."""

    def __init__(self, x: arrays.DeviceArray) -> None:
        self._x, self.device = x, Device(x._memory.device)

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        return self._x.on(getattr(_thread, "stream", arrays.DEFAULT)).__cuda_array_interface__


cuda = SimpleNamespace(get_current_stream=lambda: _thread.stream)


def install() -> None:
    """This module is CuPy from now on. A thread must use() a stream before it asks for its current one."""
    sys.modules["cupy"] = sys.modules[__name__]
