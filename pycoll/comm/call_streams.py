"""The CUDA streams of a call that another thread makes: the current device and stream are each thread's own."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from .._core import StreamMark
from ..base.device_arrays import cupy_of, is_on_device, torch_of

_DLPACK_CUDA = 2
_own = threading.local()  # A thread's streams of torch, by device.


class CallStreams:
    """Made by the caller, of arrays on a device."""

    def __init__(self, arrays: list[Any]) -> None:
        self._arrays = arrays
        self._mark = StreamMark(arrays)
        self._of_torch: Any = None
        self._of_cupy: Any = None
        for x in arrays:
            if self._of_torch is None and (torch := torch_of(x)):
                self._of_torch = torch, x.device
            elif self._of_cupy is None and (cupy := cupy_of(x)):
                with x.device:
                    self._of_cupy = x.device, cupy.cuda.get_current_stream()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """On the other thread, whose work on the arrays then comes behind the caller's, and ahead of hold_up().

        The thread keeps the device: to go back to device 0 would make a context there.
        """
        if self._of_torch:
            # On the caller's stream the work would come behind all that the caller has enqueued since the call.
            torch, device = self._of_torch
            torch.cuda.set_device(device)
            if str(device) not in vars(_own):
                vars(_own)[str(device)] = torch.cuda.Stream(device)
            torch.cuda.set_stream(vars(_own)[str(device)])
        for each in self._of_cupy or ():
            each.use()
        self._mark.hold_up()
        try:
            yield
        finally:
            self._mark = StreamMark(self._arrays)

    def hold_up(self, result: Any = None) -> None:
        """The calling thread's current streams wait for what the other thread has done, and may use its result."""
        self._mark.hold_up()
        if (torch := torch_of(result)) and result.is_cuda:
            result.record_stream(torch.cuda.current_stream(result.device))


def streams_of(arrays: Sequence[Any]) -> CallStreams | None:
    """None if no array is on a CUDA device, or if one is such that the operation will refuse it on all ranks."""
    on_device = [x for x in arrays if _is_on_device(x)]
    with suppress(TypeError, ValueError):
        return CallStreams(on_device) if on_device else None
    return None


def _is_on_device(x: Any) -> bool:
    if isinstance(x, np.ndarray):
        return False
    by_dlpack = not torch_of(x) and hasattr(x, "__dlpack_device__")
    return is_on_device(x) or (by_dlpack and x.__dlpack_device__()[0] == _DLPACK_CUDA)
