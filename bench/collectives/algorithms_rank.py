"""One rank of bench/run.py algorithms."""

import random
from contextlib import suppress
from typing import Any

from harness.buffers import allocate
from harness.calls import Blocks, Checked
from harness.libraries import Pycoll

import pycoll

BLOCK = 0.025  # Seconds of a turn. A token bucket holds about a millisecond of traffic.
LEAST_TURNS = 3
HOPELESS = 1.5


def run(sizes: list[int], seconds: float) -> list[dict[str, Any]]:
    with pycoll.init(transport="tcp") as comm:
        return [compare(comm, nbytes, seconds) for nbytes in sizes]


def compare(comm: pycoll.Communicator, nbytes: int, seconds: float) -> dict[str, Any]:
    x, calls = allocate("numpy-float32", nbytes // 4, None), {}
    comm.allreduce(x.array)
    default = comm.events()[-1]["algorithm"]
    for name in pycoll.algorithms("allreduce"):
        with suppress(pycoll.InvalidArgument):  # It does not apply, and all ranks refuse it.
            case = Checked(Pycoll(comm, None if name == default else name), "allreduce", x, x)
            if not case.check():
                raise AssertionError(f"{name} gave a wrong sum of {nbytes} bytes on rank {comm.rank}")
            calls[name] = case.call
    blocks, running, order = Blocks(comm, calls, BLOCK), list(calls), random.Random(nbytes // 4)
    turns = blocks.samples[default]
    while seconds > 0 or len(turns) < LEAST_TURNS:
        seconds -= blocks.run(order.sample(running, len(running)))
        best = min(blocks.microseconds().values()) / 1e6
        if len(turns) >= LEAST_TURNS or seconds <= 0:
            running = [name for name in running if name == default or blocks.least[name] < HOPELESS * best]
    return {"bytes": nbytes, "default": default, "turns": len(turns), "us": blocks.microseconds()}
