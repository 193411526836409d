"""What one rank of a contestant does on request."""

import statistics
import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg  # This registers the backend "fake".
from harness import machine

from . import steps

TIMEOUT = timedelta(seconds=120)


class Rank:
    def __init__(self, rank: int, ranks: int) -> None:
        self._rank, self._ranks = rank, ranks

    def start_bound(self, backend: str) -> None:
        if backend == "fake":
            dist.init_process_group("fake", store=dist.HashStore(), rank=self._rank, world_size=self._ranks)
        else:
            from . import barriers  # It imports pycoll, which other contestants must not find imported.

            barriers.init_process_group()

    def start(self, backend: str) -> dict[str, float]:
        """Seconds for the first group, with the backend's imports, and for a further one."""
        time.sleep(0.05 * self._rank)  # A client that comes before the store listens retries much later.
        first = _seconds(lambda: dist.init_process_group(backend, timeout=TIMEOUT))
        dist.barrier()
        groups: list[dist.ProcessGroup] = []
        further = statistics.median(_seconds(lambda: groups.append(dist.new_group())) for _ in range(5))
        dist.barrier()
        for group in groups:
            dist.destroy_process_group(group)
        return {"init_process_group": first, "new_group": further}

    def transport(self) -> str:
        return dist.group.WORLD.communicator.transport

    def build(self, workload: str) -> None:
        """The first step is part of this, since it fills caches."""
        torch.manual_seed(0)
        self._step = getattr(steps, workload)(self._rank)
        self._step()

    def run(self) -> float:
        """Takes a step, and returns its seconds."""
        began = time.perf_counter()
        self._result = self._step().clone()  # A view would keep the whole gradient alive.
        return time.perf_counter() - began

    def result(self) -> list[float]:
        """That of the last step."""
        return self._result.tolist()

    def peak_mib(self) -> float:
        return machine.peak_resident_kib() / 1024


def _seconds(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began
