"""Times a collective call on all ranks.

A *sample* is the time of a batch of back-to-back calls, divided by their number, on the slowest rank. All ranks enter a
batch through a barrier that is not timed. Batches are long enough that the cost of reading the clock is negligible.
"""

import argparse
import gc
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ...comm import Communicator

BATCH_NS = 20_000  # the shortest batch worth timing
DEVICE_BATCH_NS = 2_000_000  # A batch on a device ends with a synchronization, which must not count either.


@dataclass
class Timer:
    """Times one call on all ranks, in rounds of batches.

    synchronize: waits until the GPU is idle; None for arrays in host memory.
    reset: restores the input before each call, and is not timed.
    """

    comm: Communicator
    call: Callable[[], Any]
    synchronize: Callable[[], Any] | None = None
    reset: Callable[[], Any] | None = None
    batch: int = 1
    samples: int = 1
    rounds: list[np.ndarray] = field(default_factory=list)  # microseconds per call on the slowest rank

    def calibrate(self, arguments: argparse.Namespace) -> None:
        """Warms up, and chooses the same calls per batch and batches per round on all ranks."""
        shortest = 1 if self.reset else DEVICE_BATCH_NS if self.synchronize else BATCH_NS
        for _ in range(arguments.warmup):
            self.call_untimed()
        once = self._time_batches(5, 1).min()
        if once < 10 * BATCH_NS and not self.reset:  # a single call's time is mostly skew between ranks
            once = self._time_batches(3, 32).min() / 32
        if arguments.iterations == "auto":
            calls = max(arguments.rounds * 3, arguments.seconds * 1e9 / max(once, 1.0))
        else:
            calls = int(arguments.iterations)
        self.batch = max(1, min(int(np.ceil(shortest / max(once, 1.0))), int(calls) // arguments.rounds))
        self.samples = max(1, int(calls / arguments.rounds / self.batch))

    def call_untimed(self) -> None:
        if self.reset:
            self.reset()
        self.call()

    def run_round(self) -> None:
        self.call_untimed()
        self.rounds.append(self._time_batches(self.samples, self.batch) / (1e3 * self.batch))

    @property
    def time(self) -> float:
        return float(np.median([np.median(taken) for taken in self.rounds]))

    def percentile(self, q: float) -> float:
        return float(np.percentile(np.concatenate(self.rounds), q))

    def _time_batches(self, samples: int, batch: int) -> np.ndarray:
        """Returns the nanoseconds of each of `samples` batches, on the rank that took longest."""
        clock, call, synchronize = time.perf_counter_ns, self.call, self.synchronize
        batches = range(batch)
        taken = [0] * samples
        enabled = gc.isenabled()
        gc.disable()
        for sample in range(samples):
            if self.reset:
                self.reset()
            if synchronize:
                synchronize()
            self.comm.barrier()
            begin = clock()
            for _ in batches:
                call()
            if synchronize:
                synchronize()
            taken[sample] = clock() - begin
        if enabled:
            gc.enable()
        slowest = np.array(taken, np.float64)
        self.comm.allreduce(slowest, op="max")
        return slowest
