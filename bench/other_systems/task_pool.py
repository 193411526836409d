"""Throughput of tiny tasks: pycoll.TaskPool compared with mpi4py.futures on the same ranks.

    make bench-pool
    mpirun -n 3 python bench/run.py task_pool --json out/task-pool.json

Rank 0 is the master of both. Each result is checked. mpi4py's map is measured at its default (a task a message) and in
chunks; pycoll's chooses its own.

--json FILE writes {"schema": "pycoll-task-pool/1", "environment": {...}, "settings": {...}, "results": [{"way",
"tasks_a_second": [...]}]}.
"""

import statistics
import time
from collections.abc import Callable

from harness import machine
from harness.command import parser_with_json
from harness.document import save, settings_of

import pycoll


def square(x: int) -> int:
    return x * x


def submitted(pool, count: int) -> list[int]:
    return [future.result() for future in [pool.submit(square, i) for i in range(count)]]


WAYS: dict[str, tuple[str, Callable]] = {
    "pycoll map": ("pycoll", lambda pool, count: list(pool.map(square, range(count)))),
    "pycoll submit": ("pycoll", submitted),
    "mpi4py map": ("mpi4py", lambda pool, count: list(pool.map(square, range(count)))),
    "mpi4py map, chunks of 1000": ("mpi4py", lambda pool, count: list(pool.map(square, range(count), chunksize=1000))),
    "mpi4py submit": ("mpi4py", submitted),
}


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--tasks", type=int, default=100_000, help="tasks per round")
    parser.add_argument("--rounds", type=int, default=5, help="number of timed rounds")
    options = parser.parse_args()
    comm = pycoll.init()
    from mpi4py.futures import MPICommExecutor

    pools = {"pycoll": lambda: pycoll.TaskPool(comm), "mpi4py": lambda: MPICommExecutor(comm.mpi, root=0)}
    rates: dict[str, list[float]] = {name: [] for name in WAYS}
    for _ in range(options.rounds):
        for name, (library, way) in WAYS.items():
            comm.barrier()
            with pools[library]() as pool:
                if comm.rank == 0:
                    way(pool, 1000)
                    begin = time.perf_counter()
                    results = way(pool, options.tasks)
                    rates[name].append(options.tasks / (time.perf_counter() - begin))
                    assert results == [i * i for i in range(options.tasks)], name
    if comm.rank:
        return
    environment = machine.of_job(comm.size, comm.transport, "mpi4py")
    versions = f"pycoll {environment['pycoll']}, mpi4py {environment['mpi4py']}, {environment['mpi']}"
    print(f"{comm.size - 1} workers, {options.tasks} tasks; {versions}")
    for name, rate in rates.items():
        print(f"{name:28} {statistics.median(rate):10,.0f} a second  ({min(rate):,.0f} to {max(rate):,.0f})")
    results = [{"way": name, "tasks_a_second": rate} for name, rate in rates.items()]
    save(options.json, "pycoll-task-pool/1", environment, settings=settings_of(options), results=results)
