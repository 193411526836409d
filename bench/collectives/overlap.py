"""Overlap of an asynchronous all-reduce with other work, and the wake-up latency of the progress thread.

    pycoll run -n 2 bench/run.py overlap

An allreduce of 64 MiB and something else of the same length are to take less than 1.2 times the longer of the two. Each
rank moves its data by a thread of its own, so computing is tried only where the ranks have two cores each; else they
rest, as they do while a device computes. The exit code is 1 if a target is missed, as it may be on a busy machine.
"""

import os
import random
import time
from collections.abc import Callable

import numpy as np
from harness.command import parser_of
from harness.targets import Targets
from harness.turns import slowest_in_turns

import pycoll

COUNT = 64 << 18  # float32: 64 MiB
TURNS = 9
ROUND_TRIPS = 150


def slowest(comm: pycoll.Communicator, *acts: Callable[[], object]) -> list[float]:
    """Seconds that the slowest rank needs for each: the least of turns in which all come once. Other work on the
    machine only adds to it, and where it takes a core, none is free."""
    return [min(times) for times in slowest_in_turns(comm, dict(enumerate(acts)), TURNS).values()]


def resting(seconds: float) -> Callable[[], None]:
    return lambda: time.sleep(seconds)


def computing(seconds: float) -> Callable[[], None]:
    """Products of matrices that stay in the cache, by one thread, about so many seconds of them."""
    a = np.full((256, 256), 1 / 256, np.float32)

    def compute(rounds: int) -> None:
        for _ in range(rounds):
            a @ a

    compute(10)
    begin = time.perf_counter()
    compute(100)
    rounds = max(1, round(seconds / (time.perf_counter() - begin) * 100))
    return lambda: compute(rounds)


def overlap(comm: pycoll.Communicator, other: str, memory: str) -> float:
    """How many times as long as the longer of the two both take."""
    x = comm.empty(COUNT) if memory == "symmetric" else np.empty(COUNT, np.float32)
    x.fill(comm.rank + 1)
    mean = (comm.size + 1) / 2

    def begin() -> pycoll.Work:
        return comm.allreduce(x, "avg", wait=False)

    def communicate() -> None:
        begin().wait()

    def both() -> None:
        work = begin()
        act()
        work.wait()

    (seconds,) = slowest(comm, communicate)
    act = (resting if other == "rest" else computing)(seconds)
    alone, rest, overlapped = slowest(comm, communicate, act, both)
    assert (x == mean).all(), f"rank {comm.rank} got {x}, wanted {mean}"
    return overlapped / max(alone, rest)


def round_trip(comm: pycoll.Communicator) -> float:
    """Milliseconds within which four of five come back. A thread rests for 20 ms where nothing wakes it."""
    out, back, taken = np.zeros(1), np.zeros(1), []
    for _ in range(ROUND_TRIPS):
        if comm.rank == 0:
            coming = comm.recv(back, 1, wait=False)
            time.sleep(random.uniform(0, 0.002))  # both threads rest by now, or are about to
            begin = time.perf_counter()
            comm.send(out, 1, wait=False).wait()
            coming.wait()
            taken.append(time.perf_counter() - begin)
        elif comm.rank == 1:
            comm.recv(back, 0, wait=False).wait()
            comm.send(out, 0, wait=False).wait()
    return 1e3 * float(np.percentile(taken or [0], 80))


def main() -> None:
    parser_of(__doc__).parse_args()
    with pycoll.init(timeout=60) as comm:
        others = ["rest", "compute"] if (os.cpu_count() or 1) >= 2 * comm.size else ["rest"]
        ratios = {(a, b): overlap(comm, a, b) for a in others for b in ("private", "symmetric")}
        ms, speaks = round_trip(comm), comm.rank == 0
    if speaks:
        targets = Targets()
        for (other, memory), ratio in ratios.items():
            targets.check(f"{memory} memory beside {other}: time over the longer one's", ratio, most=1.2)
        targets.check("ms of a round trip between threads that rest", ms, most=12)
        targets.exit()
