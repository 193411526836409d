"""Synchronizes CUDA streams when a worker thread runs a collective for the calling thread.

This is needed because each thread has its own current device and stream.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from .._core import StreamMark
from ..base.device_arrays import cupy_of, is_on_device, torch_of

_DLPACK_CUDA = 2
_thread_streams = threading.local()  # Holds each thread's torch streams, by device.


class CallStreams:
    """Synchronizes a worker thread's CUDA work on `arrays` with the streams of the thread that called the collective.

    It must be created on the calling thread.
    """

    def __init__(self, arrays: list[Any]) -> None:
        self._arrays = arrays
        self._stream_mark = StreamMark(arrays)
        self._torch_device: Any = None
        self._cupy_stream: Any = None
        for x in arrays:
            if self._torch_device is None and (torch := torch_of(x)):
                self._torch_device = torch, x.device
            elif self._cupy_stream is None and (cupy := cupy_of(x)):
                with x.device:
                    self._cupy_stream = x.device, cupy.cuda.get_current_stream()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Orders the worker thread's work on the arrays after the caller's earlier work, and before hold_up().

        The worker thread uses this as a context manager. Its current device is not restored afterwards, since switching
        back to device 0 would create a context there.
        """
        if self._torch_device:
            # On the caller's stream the work would come behind all that the caller has enqueued since the call.
            torch, device = self._torch_device
            torch.cuda.set_device(device)
            if str(device) not in vars(_thread_streams):
                vars(_thread_streams)[str(device)] = torch.cuda.Stream(device)
            torch.cuda.set_stream(vars(_thread_streams)[str(device)])
        for each in self._cupy_stream or ():
            each.use()
        self._stream_mark.hold_up()
        try:
            yield
        finally:
            self._stream_mark = StreamMark(self._arrays)

    def hold_up(self, result: Any = None) -> None:
        """Makes the calling thread's current streams wait for the worker thread's work, so they may use `result`."""
        self._stream_mark.hold_up()
        if (torch := torch_of(result)) and result.is_cuda:
            result.record_stream(torch.cuda.current_stream(result.device))


def streams_of(arrays: Sequence[Any]) -> CallStreams | None:
    """Returns a CallStreams for those of the arrays that are on CUDA devices.

    Returns None if no array is on a device, or if one is invalid. The collective then reports the invalid array on all
    ranks.
    """
    on_device = [x for x in arrays if _is_on_device(x)]
    with suppress(TypeError, ValueError):
        return CallStreams(on_device) if on_device else None
    return None


def _is_on_device(x: Any) -> bool:
    if isinstance(x, np.ndarray):
        return False
    by_dlpack = not torch_of(x) and hasattr(x, "__dlpack_device__")
    return is_on_device(x) or (by_dlpack and x.__dlpack_device__()[0] == _DLPACK_CUDA)
