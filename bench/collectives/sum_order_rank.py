"""A rank of bench/sum_order.py: `sum_order.py search`, `sites` or `invariant`. Rank 0 prints a JSON line."""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

import pycoll
from pycoll.comm import communicator
from pycoll.comm.internal import site_of

KINDS = ("allreduce", "reduce_scatter", "reduce", "allgather", "broadcast")


def seconds_of(comm: Any, kind: str, nbytes: int, calls: int) -> float:
    """The median of a call and its barrier. The result is checked."""
    count = max(nbytes // 4 // comm.size, 1) * comm.size
    x, times = np.empty(count, np.float32), []
    out = np.empty(count // comm.size, np.float32)
    run: dict[str, Callable[[], Any]] = {
        "allreduce": lambda: comm.allreduce(x, "avg"),
        "reduce_scatter": lambda: comm.reduce_scatter(x, out, op="avg"),
        "reduce": lambda: (comm.reduce(x, "avg"), x if comm.rank == 0 else None)[1],
        "allgather": lambda: comm.allgather(out, x),
        "broadcast": lambda: comm.broadcast(x),
    }
    mean = (comm.size - 1) / 2
    for _ in range(calls + 1):
        x[:] = mean + (comm.rank > 0) if kind in ("allgather", "broadcast") else comm.rank
        out[:] = mean if kind == "allgather" else -1
        comm.barrier()
        begin = time.perf_counter()
        result = run[kind]()
        comm.barrier()
        times.append(time.perf_counter() - begin)
        if result is not None and not (result == mean).all():
            raise SystemExit(f"{kind} of {nbytes} bytes is wrong on rank {comm.rank}")
    return statistics.median(times[1:])


def in_turns(comms: list[Any], kind: str, nbytes: int) -> list[float]:
    """The median of each communicator's five turns."""
    turns = [[seconds_of(comm, kind, nbytes, 2 if nbytes >> 20 else 9) for comm in comms] for _ in range(5)]
    return [statistics.median(times) for times in zip(*turns, strict=True)]


def main() -> None:
    spent, search = [0.0], communicator.with_found_sites

    def timed(*arguments: Any) -> Any:
        begin, roster = time.perf_counter(), search(*arguments)
        spent.append(time.perf_counter() - begin)
        return roster

    communicator.with_found_sites = timed  # type: ignore[assignment]
    comm = pycoll.init(rank=int(os.environ["RANK"]), size=int(os.environ["WORLD_SIZE"]), address=os.environ["ADDRESS"])
    result: dict[str, Any] = {"found": "".join(map(str, site_of(comm))), "search_seconds": spent[-1]}
    if sys.argv[1] == "sites":
        result["seconds"] = {kind: seconds_of(comm, kind, 4 << 20, 2) for kind in KINDS}
    elif sys.argv[1] == "invariant":
        fixed = comm.dup()
        fixed._set_order(site_of(comm), True)  # So both are timed in turns, in one run.
        result["seconds"] = {
            f"{kind} {nbytes}": in_turns([comm, fixed], kind, nbytes)
            for kind in KINDS[:3]
            for nbytes in (32, 1 << 10, 16 << 10, 256 << 10, 1 << 20, 8 << 20)
        }
    if comm.rank == 0:
        print(json.dumps(result))


if __name__ == "__main__":
    main()
