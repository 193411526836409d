"""A rank of bench/run.py outages: sums arrays of random numbers, and prints a digest of all sums as a line of JSON."""

import hashlib
import json
import mmap
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np

import pycoll

RANKS, VICTIM = 3, 2
STEPS, FAULTY_STEP = 12, 4
COUNT = 1 << 19  # float32 in a sum
LARGE = 24 << 30  # bytes of a rank that forks
MAP_NORESERVE, MADV_POPULATE_READ = 0x4000, 22
START_LIMIT = 280.0  # seconds until all ranks are at the faulty step and let on


class Board:
    """A file by which ranks say that they have come to the faulty step, and are let on."""

    def __init__(self, folder: Path) -> None:
        self._flags = np.memmap(folder / "board", np.uint8, "r+")

    @classmethod
    def create(cls, folder: Path) -> Board:
        (folder / "board").write_bytes(bytes(RANKS + 1))
        return cls(folder)

    def have_all_come(self) -> bool:
        return bool(self._flags[:RANKS].all())

    def let_on(self) -> None:
        self._flags[RANKS] = 1

    def wait(self, rank: int) -> None:
        self._flags[rank] = 1
        deadline = time.monotonic() + START_LIMIT
        while not self._flags[RANKS]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"rank {rank} was not let on within {START_LIMIT:g} s")
            time.sleep(0.005)


def connect(library: str, folder: Path) -> tuple[int, Callable[[np.ndarray], object], Callable[[], None]]:
    """This process's rank, its allreduce in place, and how it ends. All settings are the library's defaults."""
    if library == "gloo":
        import torch
        import torch.distributed as dist
        from harness.gloo import init_gloo

        os.environ.setdefault("GLOO_SOCKET_IFNAME", "eth0")
        rank = int(os.environ["RANK"])
        init_gloo(f"file://{folder}/store", rank=rank, world_size=RANKS)
        return rank, lambda x: dist.all_reduce(torch.from_numpy(x)), dist.destroy_process_group
    comm = pycoll.init(on_failure="continue" if library == "continue" else "raise")
    return comm.rank, comm.allreduce, comm.close


def large_memory() -> mmap.mmap:
    """Zero pages cost only their page tables, which fork() copies as it does for a data set."""
    data = mmap.mmap(-1, LARGE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE)
    data.madvise(mmap.MADV_NOHUGEPAGE)
    data[0] = 1
    data.madvise(MADV_POPULATE_READ)
    return data


def say(**what: object) -> None:
    os.write(1, json.dumps(what).encode() + b"\n")


def fork() -> None:
    begin, computed = time.monotonic(), time.thread_time()
    if not (child := os.fork()):
        os._exit(0)
    say(fork_seconds=time.monotonic() - begin, fork_cpu_seconds=time.thread_time() - computed)
    os.waitpid(child, 0)


def run(library: str, folder: Path, forks: bool = False) -> None:
    """forks: this rank is large, and forks before the faulty step."""
    memory = large_memory() if forks else None
    rank, allreduce, close = connect(library, folder)
    digest = hashlib.sha256()
    for step in range(STEPS):
        if step == FAULTY_STEP:
            Board(folder).wait(rank)
            begin = time.monotonic()
            if memory:
                fork()
        x = np.random.default_rng([step, rank]).random(COUNT, np.float32) - np.float32(0.3)
        allreduce(x)
        digest.update(x.data)
    say(digest=digest.hexdigest(), seconds=time.monotonic() - begin)
    close()


if __name__ == "__main__":
    run("mpi", Path(sys.argv[1]))
