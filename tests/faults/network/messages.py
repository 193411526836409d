"""One round of point-to-point messages, which the driver holds back until its fault is in place."""

import mmap
import time
from collections.abc import Mapping
from enum import IntEnum
from typing import Any

import numpy as np

from ..events import note
from ..workload import numbers, want


class Stage(IntEnum):
    UNPLANNED = 0
    PLANNED = 1
    SENDING = 2
    RECEIVING = 3


class Messages:
    """Shared with the processes that are forked later. The round must come before any change of members."""

    def __init__(self, size: int) -> None:
        self._stage = mmap.mmap(-1, 1)
        self._counts = np.frombuffer(mmap.mmap(-1, 8 * size * size), np.int64).reshape(size, size)  # by source, target

    @property
    def stage(self) -> Stage:
        return Stage(self._stage[0])

    def advance(self, stage: Stage) -> None:
        self._stage[0] = stage

    def plan(self, targets: Mapping[int, int], count: int) -> None:
        """targets: the rank to which each sender sends `count` elements."""
        self._counts[list(targets), list(targets.values())] = count
        self.advance(Stage.PLANNED)

    def exchange(self, comm: Any, timeout: float) -> None:
        """One rank's part in the round."""
        outgoing, incoming = self._counts[comm.rank].tolist(), self._counts[:, comm.rank].tolist()
        arrays = {target: numbers(comm.rank, count) for target, count in enumerate(outgoing) if count}
        note(comm.rank, "ready")
        self._wait_for(Stage.SENDING, timeout)
        sends = [comm.send(array, target, wait=False) for target, array in arrays.items()]
        self._wait_for(Stage.RECEIVING, timeout)
        for source, count in enumerate(incoming):
            if count:
                got = comm.recv(np.zeros(count, np.float32), source)
                want(f"the message of rank {source}", got, numbers(source, count))
        for send in sends:
            send.wait()

    def _wait_for(self, stage: Stage, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while self.stage < stage:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the driver did not reach {stage.name} within {timeout:g} s")
            time.sleep(0.05)
