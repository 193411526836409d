"""Times on a GPU, and which sizes to measure."""

import statistics
import sys
from collections.abc import Callable
from typing import Any

import cuda_stand_in
import numpy as np
from cuda_stand_in.arrays import DEFAULT, INSIDE, DeviceArray, Event
from cuda_stand_in.runtime import call
from support.devices import has_cuda_torch

from .figures import skip

TINY = "--tiny" in sys.argv
ROUNDS = 2 if TINY else 15
FLUSH_BYTES = 1 << 12 if TINY else 512 << 20  # more than any L2


def want_torch() -> None:
    """Skips the step unless torch has CUDA tensors."""
    if TINY and cuda_stand_in.TENSORS.exists():
        cuda_stand_in.install_in_torch()
    elif not (cuda_stand_in.has_gpu() and has_cuda_torch()):
        skip("no torch with a GPU")


def size(bytes: int) -> int:
    """So many bytes, or a few where only the way is tried."""
    return min(bytes, 1 << 16) if TINY else bytes


def in_words(bytes: int) -> str:
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if bytes >> shift:
            return f"{bytes / (1 << shift):g} {unit}"
    return f"{bytes} B"


class KernelClock:
    """Times what is enqueued on the default stream by its events, with a cold L2: medians, after a warm-up."""

    def __init__(self) -> None:
        self._flush = DeviceArray(np.zeros(FLUSH_BYTES, np.uint8))

    def milliseconds(self, enqueue: Callable[[], Any], prepare: Callable[[], Any] | None = None) -> float:
        """prepare: called before each timed call."""
        enqueue()
        times = []
        for _ in range(ROUNDS):
            if prepare:
                prepare()
            call("cudaMemsetAsync", self._flush.address, 0, self._flush.nbytes, DEFAULT)
            begin = Event()
            enqueue()
            end = Event()
            end.synchronize()
            times.append(end.milliseconds_since(begin))
        return statistics.median(times)

    def copy_gbs(self, to: int, source: int, nbytes: int) -> float:
        """Copy bandwidth between two addresses of the device: bytes read and written."""
        one = self.milliseconds(lambda: call("cudaMemcpyAsync", to, source, nbytes, INSIDE, DEFAULT))
        return 2 * nbytes / one / 1e6
