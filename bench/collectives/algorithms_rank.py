"""One rank of bench/algorithms.py. Rank 0 prints a line of JSON for each size."""

from __future__ import annotations

import json
import random
import time
from statistics import median
from typing import Any

import numpy as np

import pycoll
from pycoll import Communicator

BLOCK = 0.025  # Seconds of a turn. A token bucket holds about a millisecond of traffic.
LEAST_TURNS = 3
HOPELESS = 1.5


def run(sizes: list[int], seconds: float) -> None:
    with pycoll.init(transport="tcp") as comm:
        for nbytes in sizes:
            row = {"bytes": nbytes} | compare(comm, np.empty(nbytes // 4, np.float32), seconds)
            if comm.rank == 0:
                print(json.dumps(row))


def turn(comm: Communicator, x: np.ndarray, algo: str | None, calls: int = 1) -> float:
    """Seconds a call, from the last rank's start to the last rank's end. Emulated hosts share a clock."""
    comm.barrier()
    begin = time.monotonic()
    for _ in range(calls):
        comm.allreduce(x, algo=algo)
    span = np.array([begin, time.monotonic()])
    comm.allreduce(span, op="max")
    return float(span[1] - span[0]) / calls


def checked_turns(comm: Communicator, x: np.ndarray, algos: dict[str, str | None]) -> dict[str, float]:
    """One call of each algorithm that applies. Sums of small integers are exact in any order."""
    pattern = np.resize(np.arange(1, 1010, dtype=np.float32), x.size)
    expected = pattern * sum(range(comm.size + 1))
    first = {}
    for name, algo in algos.items():
        np.multiply(pattern, comm.rank + 1, out=x)
        try:
            first[name] = turn(comm, x, algo)
        except pycoll.InvalidArgument:  # All ranks refuse it.
            continue
        if not np.array_equal(x, expected):
            raise AssertionError(f"{name} gave a wrong sum of {x.nbytes} bytes on rank {comm.rank}")
    return first


def compare(comm: Communicator, x: np.ndarray, seconds: float) -> dict[str, Any]:
    """All ranks see the same times and draw the same orders, so they make the same calls."""
    x.fill(0)
    comm.allreduce(x)
    default = comm.events()[-1]["algorithm"]
    algos = {name: None if name == default else name for name in pycoll.algorithms("allreduce")}
    least = checked_turns(comm, x, algos)
    x.fill(0)
    samples: dict[str, list[float]] = {name: [] for name in least}
    running, order = list(least), random.Random(x.size)
    while seconds > 0 or len(samples[default]) < LEAST_TURNS:
        for name in order.sample(running, len(running)):
            calls = max(1, round(BLOCK / least[name]))
            taken = turn(comm, x, algos[name], calls)
            samples[name].append(taken)
            least[name] = min(least[name], taken)
            seconds -= calls * taken
        best = min(map(median, samples.values()))
        if len(samples[default]) >= LEAST_TURNS or seconds <= 0:
            running = [name for name in running if name == default or least[name] < HOPELESS * best]
    us = {name: 1e6 * median(times) for name, times in samples.items()}
    return {"default": default, "turns": len(samples[default]), "us": us}
