"""One rank of a Python contestant: "rank.py mpi4py|gloo|pycoll". What bench/native/block.h does, from Python."""

import gc
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from harness.buffers import Buffer, allocate
from harness.calls import Checked
from harness.libraries import Gloo, Library, Mpi4py, Pycoll

BLOCK_SECONDS = 60  # a rank that is longer in a block ends, also when nobody is left to end it


def world() -> Any:
    """The environment of mpi4py has no pycoll."""
    import pycoll

    return pycoll.init()


def buffer_of(library: Library, count: int, memory: str) -> Buffer:
    if memory == "symmetric":
        array = world().empty(count, np.float32)
        return Buffer(array, array.view(np.int32))
    return allocate("torch-float32" if isinstance(library, Gloo) else "numpy-float32", count, None)


def time_samples(call: Callable[[], Any], before: Callable[[], Any], samples: int, batch: int) -> list[int]:
    """When each batch began and ended, nanoseconds of the clock that all processes share; before() is not timed."""
    clock, batches, times = time.monotonic_ns, range(batch), [0] * (2 * samples)
    gc.disable()
    for sample in range(0, 2 * samples, 2):
        before()
        times[sample] = clock()
        for _ in batches:
            call()
        times[sample + 1] = clock()
    gc.enable()
    return times


def run_block(library: Library, order: str) -> str:
    collective, *words = order.split()
    memory = words.pop(1)
    nbytes, warmup, samples, batch, touch = (int(word) for word in words)
    x = buffer_of(library, nbytes // 4, memory)
    out = x if collective in ("allreduce", "broadcast") else buffer_of(library, nbytes // 4, memory)
    case = Checked(library, collective, x, out)

    def write_and_wait() -> None:
        case.write()
        library.barrier()

    case.write()
    for _ in range(warmup):
        case.call()
    times = time_samples(case.call, write_and_wait if touch else library.barrier, samples, batch)
    write_and_wait()
    case.call()
    wrong = int(not case.is_right())
    library.barrier()
    return " ".join(str(number) for number in ["done", wrong, *times])


def bind(rank: int, size: int) -> None:
    cores = [int(core) for core in os.environ["PEERS_CORES"].split(",")]
    os.sched_setaffinity(0, [cores[rank]] if len(cores) >= size else cores)


def main() -> None:
    folder = Path(os.environ["PEERS_FOLDER"])
    library = {"mpi4py": Mpi4py, "gloo": Gloo, "pycoll": lambda: Pycoll(world())}[sys.argv[1]]()
    with (
        open(folder / f"order.{library.rank}") as orders,
        open(folder / f"answer.{library.rank}", "w", buffering=1) as answers,
    ):
        bind(library.rank, library.ranks)
        print("ready", os.getpid(), library.version, file=answers)
        for order in orders:
            signal.alarm(BLOCK_SECONDS)
            try:
                answer = run_block(library, order)
            except Exception as error:
                print("error", f"{type(error).__name__}: {error}".replace("\n", " ")[:500], file=answers)
                raise
            signal.alarm(0)
            print(answer, file=answers)


if __name__ == "__main__":
    main()
