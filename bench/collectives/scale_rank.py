"""One rank of bench/run.py scale: starts when all are ready, sums, and appends what that cost to the file `rows`."""

import fcntl
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

TIMEOUT = 120.0  # seconds of each operation
SHORT_CALLS, LONG_CALLS = 9, 3
Row = dict[str, Any]


def report(folder: Path, work: Callable[[], Row]) -> None:
    """Waits at the gate first, so that nobody's start includes the making of other processes."""
    with (folder / "ready").open("ab") as ready:
        ready.write(b".")
    with (folder / "gate").open() as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)
    try:
        row = work()
    except Exception as error:
        row = {"error": f"{type(error).__name__}: {error}"[:400]}
    with (folder / "rows").open("a") as rows:
        rows.write(json.dumps(row) + "\n")


def measure(size: int, allreduce: Callable[[Any], object], barrier: Callable[[], object]) -> Row:
    """The start ends with a first barrier, since some libraries connect only then."""
    barrier()
    row = {"started": time.monotonic()}
    for name, count, calls in (("8 B", 2, SHORT_CALLS), ("1 MiB", 1 << 18, LONG_CALLS)):
        x, seconds = np.empty(count, np.float32), []
        for _ in range(1 + calls):
            x[:] = 1
            barrier()
            begin = time.monotonic()
            allreduce(x)
            seconds.append(time.monotonic() - begin)
            want(bool((x == size).all()), f"a sum of {name} is wrong")
        row[name] = statistics.median(seconds[1:])
    return row


def want(holds: bool, otherwise: str) -> None:
    if not holds:
        raise AssertionError(otherwise)


def resources() -> Row:
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    private = sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))
    return {"descriptors": len(list(Path("/proc/self/fd").iterdir())), "private MiB": private / 1024}


def be_pycoll(rank: int, size: int, port: int) -> Row:
    import pycoll

    before = time.process_time()
    comm = pycoll.init(rank=rank, size=size, address=f"127.0.0.1:{port}", timeout=TIMEOUT)
    row: Row = {"init processor": time.process_time() - before}
    row |= measure(size, comm.allreduce, comm.barrier)
    x = np.ones(1 << 18, np.float32)
    begin = time.monotonic()
    comm.allreduce(x, codec="int8")
    row["int8"] = time.monotonic() - begin
    want(abs(x - size).max() < 0.02 * size, "a sum with int8 is wrong")
    del x
    row |= resources()
    begin, lost = time.monotonic(), size // 3
    try:
        comm.barrier()
        begin = time.monotonic()
        if rank == lost:
            os.kill(os.getpid(), signal.SIGKILL)
        comm.barrier()
        want(False, "a barrier ended without the lost rank")
    except pycoll.PeerFailed:
        comm = comm.shrink()
    total = comm.allreduce(np.array([rank], np.int64))[0]
    want(total == size * (size - 1) // 2 - lost, "the survivors' sum is wrong")
    row |= {"recovery": time.monotonic() - begin, "descriptors after": resources()["descriptors"]}
    comm.barrier()
    comm.close()
    return row | {"processor": time.process_time() - before}


def be_secure(rank: int, size: int, port: int, address: Path) -> Row:
    """The last rank joins the others, at the address that they write into the file."""
    from support.ports import connections_at

    import pycoll

    def sum_and_look() -> set[tuple[int, int]]:
        want(bool((comm.allreduce(np.ones(1 << 14)) == comm.size).all()), "a sum is wrong")
        found = connections_at(comm.allgather(np.array([comm._roster.tcp_link.port])).tolist())
        comm.barrier()
        return found

    row: Row = {}
    begin, neighbours, before = time.monotonic(), [], set()
    if rank == size - 1:
        while not address.exists():
            want(time.monotonic() < begin + 2 * TIMEOUT, "the members did not start")
            time.sleep(0.1)
        os.environ["PYCOLL_JOIN"] = address.read_text()
        comm = pycoll.init(timeout=TIMEOUT)
    else:
        comm = pycoll.init(rank=rank, size=size - 1, address=f"127.0.0.1:{port}", timeout=TIMEOUT)
        row["init"] = time.monotonic() - begin
        neighbours, before = comm._roster.tcp_link.neighbours(), sum_and_look()
        comm = comm.grow()
        if rank == 0:
            address.with_suffix(".new").write_text(comm.join_address)
            address.with_suffix(".new").replace(address)
        begin = time.monotonic()
        while comm.size < size:
            want(time.monotonic() < begin + TIMEOUT, "the last rank was not admitted")
            time.sleep(0.1)
            comm = comm.grow()
        row |= {"admission": time.monotonic() - begin, "connections": len(before)}
    time.sleep(1)  # The old group's data connections close meanwhile, so those that remain are control connections.
    after = sum_and_look()
    kept = comm.allgather_object(before & after)
    reconnected = sum(kept[comm.rank].isdisjoint(ends[::-1] for ends in kept[other]) for other in neighbours)
    comm.barrier()
    comm.close()
    return row | {"connections after": len(after), "neighbours reconnected": reconnected}


def be_gloo(rank: int, size: int, port: int) -> Row:
    import datetime

    import torch
    import torch.distributed as dist
    from harness.gloo import init_gloo

    patience = datetime.timedelta(seconds=TIMEOUT)
    init_gloo(f"tcp://127.0.0.1:{port}", patience, size, rank)
    row = measure(size, lambda x: dist.all_reduce(torch.from_numpy(x)), dist.barrier) | resources()
    dist.barrier()
    return row


def be_mpi() -> Row:
    from mpi4py import MPI

    MPI.Init()
    comm = MPI.COMM_WORLD
    row = measure(comm.size, lambda x: comm.Allreduce(MPI.IN_PLACE, x), comm.Barrier) | resources()
    MPI.Finalize()
    return row


if __name__ == "__main__":  # under mpirun
    import mpi4py

    mpi4py.rc.initialize = False
    import mpi4py.MPI

    report(Path(sys.argv[1]), be_mpi)
