"""What the steps that have ranks share: arrays on the ranks' GPUs, and the time of the slowest rank."""

import ctypes
from collections.abc import Callable
from time import perf_counter
from typing import Any

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from harness.turns import take_turns

import pycoll
from pycoll.cli.bench.case import Case, Collective, check, fill

from .figures import Figure, fail, say
from .timing import ROUNDS, TINY

SAMPLE_US = 100 if TINY else 5000  # the least that a sample lasts
TIMEOUT = 30


def pinned(count: int) -> np.ndarray:
    """float32 in memory that a GPU copies from and to by itself, until the process ends."""
    address = runtime.get("cudaMallocHost", ctypes.c_void_p, count * 4)
    return np.ctypeslib.as_array((ctypes.c_float * count).from_address(address))


class Ranks:
    """The communicator; each rank has a GPU of its own as far as there are, and else shares."""

    def __init__(self) -> None:
        devices = runtime.get("cudaGetDeviceCount", ctypes.c_int)
        self.comm = pycoll.init(timeout=TIMEOUT)
        self.share_a_gpu = devices < self.comm.size
        self.all_on_one_gpu = devices == 1
        self.device = self.comm.rank % devices
        runtime.call("cudaSetDevice", self.device)
        self.stream = Stream()

    def say(self, figure: Figure) -> None:
        if self.comm.rank == 0:
            say(figure)

    def empty(self, count: int, dtype: Any = np.float32, reachable: bool = True) -> DeviceArray:
        """Of memory that peers reach, or of the rank's own."""
        if not reachable:
            return DeviceArray(np.zeros(count, dtype), self.device, self.stream)
        return DeviceArray.of(self.comm.empty(count, np.dtype(dtype), device=f"cuda:{self.device}"), self.stream)

    def contestant(self, collective: Collective, count: int, reachable: bool = True) -> Callable[[], Any]:
        """A call of it, whose result was right once. Of means, which stay in range however often they are taken."""
        case = Case(self.comm, None, count, "float32", "avg")
        sent, received = collective.counts(case)
        source = self.empty(sent or 0, reachable=reachable)
        out = None if received is None else self.empty(received, reachable=reachable)
        host = np.empty(sent or 0, np.float32)
        fill(case, host)
        source.set(host)
        call = collective.pycoll(case, source, out)
        call()
        wrong, *_ = check(case, collective, (source if out is None else out).get())
        self.refuse(wrong, f"{collective.name} of {count} elements")
        return call

    def refuse(self, wrong: int, what: str) -> None:
        """Ends the step if elements are wrong on any rank."""
        total = int(self.comm.allreduce(np.array([wrong]))[0])
        if total:
            fail(f"{what}: {total} elements are wrong")

    def microseconds(self, *calls: Callable[[], Any], rounds: int = ROUNDS) -> list[float]:
        """Of each call: the median of the slowest rank's times. They take turns, and arrays are there at the end."""
        batches = [(call, self._batch(call)) for call in calls]
        return np.median(take_turns(batches, rounds, lambda each: self._sample(*each)), axis=0).tolist()

    def _batch(self, call: Callable[[], Any]) -> int:
        """Calls in a sample, alike on all ranks; warms up as well."""
        self._sample(call, 2)
        return max(1, min(1000, int(SAMPLE_US / self._sample(call, 2))))

    def _sample(self, call: Callable[[], Any], batch: int) -> float:
        self.comm.barrier()
        begin = perf_counter()
        for _ in range(batch):
            call()
        self.stream.synchronize()
        taken = np.array([(perf_counter() - begin) / batch * 1e6])
        return float(self.comm.allreduce(taken, "max")[0])
