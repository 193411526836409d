"""A rank through the steps of a job, with its GPU behind its host."""

import os
import random
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from cuda_stand_in import arrays, runtime
from support.waiting import NEVER

import pycoll
from pycoll.base.device_arrays import is_on_device

from .workloads import Workload

FIRST = 2  # The step of the first kill: until then DistributedDataParallel uses its own group, which does not recover.
APART = 2  # Steps from one kill to the next: a rank must not die together with the keeper of its shard.


@dataclass(frozen=True)
class Kill:
    rank: int
    call: int  # Of the step's collectives on the device, this is the one that the clock starts at.
    stalls: bool  # The GPU never begins that one.
    seconds: float


class Job:
    """All that is drawn by the seed. The timing of the ranks is not."""

    def __init__(self, seed: str, ranks: int) -> None:
        self._seed, self._ranks, draw = seed, ranks, random.Random(seed)
        self._count = draw.choice((100, 100, 40_000))  # The long ones take another kernel.
        self.kills = {
            FIRST + APART * i: Kill(rank, draw.randrange(2), draw.random() < 0.75, draw.uniform(0, 0.1))
            for i, rank in enumerate(draw.sample(range(ranks), ranks - 2))
        }

    def codes(self) -> list[int]:
        """How the ranks must end."""
        killed = {kill.rank for kill in self.kills.values()}
        return [-signal.SIGKILL if rank in killed else 0 for rank in range(self._ranks)]

    def run(self, make: Callable[..., Workload], folder: str, comm: pycoll.Communicator) -> None:
        rank, self._draw = comm.rank, random.Random(f"{self._seed}:{comm.rank}")
        runtime.forget()
        runtime.configure(devices=self._ranks, seed=self._draw.randrange(1, 1000))
        torch.set_num_threads(1)
        torch.cuda.set_device(rank)
        workload = make(comm, self._count, folder)
        self._lag_collectives()
        results = []
        for step in range(max(self.kills) + APART):
            kill = self.kills.get(step)
            self._kill, self._calls = kill if kill and kill.rank == rank else None, 0
            self._last = workload.collectives - 1
            results.append(workload.step(step))
            if self._kill:
                time.sleep(self._kill.seconds)
                _die()
        theirs = workload.comm.allgather_object(results)
        assert all(np.array_equal(results, each) for each in theirs), "survivors have different results"
        assert rank == 0 or not runtime.has_context(0), "a context on another rank's GPU"

    def _lag_collectives(self) -> None:
        """The caller's stream is late, from just before each collective: torch's operations would wait for it."""
        call = pycoll.Communicator._call

        def late(comm: Any, operation: str, x: Any, *given: Any, **named: Any) -> Any:
            first = x[0] if isinstance(x, list) else x
            if is_on_device(first) and operation not in ("send", "recv"):
                seconds = self._draw.uniform(0, 0.01)
                if self._kill and self._calls == min(self._kill.call, self._last):
                    threading.Timer(self._kill.seconds, _die).start()
                    seconds = NEVER if self._kill.stalls else seconds
                self._calls += 1
                if torch.is_tensor(first):
                    arrays.call_on(torch.cuda.current_stream(first.device).cuda_stream, lambda: time.sleep(seconds))
                elif stream := first.__cuda_array_interface__["stream"]:
                    arrays.call_on(stream, lambda: time.sleep(seconds))
            return call(comm, operation, x, *given, **named)

        pycoll.Communicator._call = late


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)
