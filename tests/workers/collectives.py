"""Every collective x algorithm x element type x operator x count against the oracle; see test_collectives.py."""

import os
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from support.cases import RANK, SIZE, Cases, comm
from support.devices import to_device, to_host
from support.effort import FULL, QUICK
from workers.oracle import BF16, DTYPES, FACTOR, OPS, defined, equal, reduced, source

import pycoll

REDUCING = ("allreduce", "reduce", "reduce_scatter")
KINDS = (*REDUCING, "broadcast", "allgather", "gather", "scatter", "alltoall")
V_FORMS = ("reduce_scatter", "allgather", "gather", "scatter", "alltoall")
TELLING = [np.dtype(np.float32), BF16]  # float32 and bfloat16 take paths of their own
OF_EACH_SIZE = [*TELLING, *map(np.dtype, ("int8", "float64", "complex128"))]

ON_DEVICE = os.environ.get("ON_DEVICE") == "1"  # all arrays are a CUDA device's
if not ON_DEVICE:  # A machine with a GPU may lack it, and each rank would take seconds.
    import torch

CASES = Cases()
case = CASES.add


@dataclass(frozen=True)
class Job:
    kind: str
    algo: str | None
    dtype: np.dtype
    op: str
    count: int  # of the array, or of a rank's chunk
    in_place: bool = False
    counts: tuple[int, ...] | None = None  # v-form
    torch: bool = False  # tensors instead of NumPy arrays


def as_array(x: np.ndarray, job: Job) -> Any:
    if ON_DEVICE:
        return to_device(x)
    if not job.torch:
        return x
    return torch.from_numpy(x.view(np.int16)).view(torch.bfloat16) if x.dtype == BF16 else torch.from_numpy(x)


def as_numpy(x: Any) -> np.ndarray:
    if isinstance(x, np.ndarray):
        return x
    if ON_DEVICE:
        return to_host(x)
    return x.view(torch.int16).numpy().view(BF16) if x.dtype == torch.bfloat16 else x.numpy()


def starts(counts: list[int]) -> list[int]:
    return [sum(counts[:rank]) for rank in range(len(counts))]


def pairs(job: Job, sender: int, size: int) -> list[int]:
    """alltoall: what `sender` sends to each; uneven counts are shifted from rank to rank."""
    return [job.counts[(sender + 2 * to) % size] if job.counts else job.count for to in range(size)]


def run(job: Job) -> None:
    """Runs one job on this rank and compares its result; what is read only must be as before."""
    rank, size, dtype = RANK, SIZE, job.dtype
    root = job.count % size
    counts = list(job.counts or [job.count] * size)
    at, total = starts(counts), sum(counts)
    options: dict = {"algo": job.algo}
    if job.kind in REDUCING:
        options["op"] = job.op
        if job.op == "premul_sum":
            options["factor"] = FACTOR
    if job.counts and job.kind != "alltoall":
        options["counts"] = counts
    if job.kind in ("reduce", "broadcast", "gather", "scatter"):
        options["root"] = root

    def empty(count: int) -> Any:
        return as_array(np.zeros(count, dtype), job)

    wanted: np.ndarray | None = None
    give_out = ON_DEVICE or job.count % 2 == 0  # every other job lets the library allocate
    if job.kind in ("allreduce", "reduce"):
        x = source(rank, job.count, dtype, job.op)
        wanted = reduced(size, job.count, dtype, job.op) if job.kind == "allreduce" or rank == root else None
        if not job.in_place and wanted is not None:
            options["out"] = empty(job.count)
    elif job.kind == "reduce_scatter":
        x = source(rank, total, dtype, job.op)
        wanted = reduced(size, counts[rank], dtype, job.op, at[rank])
        options["out"] = empty(counts[rank]) if give_out else None
    elif job.kind == "broadcast":
        x = source(rank, job.count, dtype)
        wanted = source(root, job.count, dtype)
    elif job.kind in ("allgather", "gather"):
        x = source(rank, counts[rank], dtype)
        if job.kind == "allgather" or rank == root:
            wanted = np.concatenate([source(peer, counts[peer], dtype) for peer in range(size)])
            options["out"] = empty(total) if give_out else None
    elif job.kind == "scatter":
        x = source(root, total if rank == root else 0, dtype)
        wanted = source(root, counts[rank], dtype, start=at[rank])
        options["out"] = empty(counts[rank]) if give_out or rank != root else None
    else:
        to, come = pairs(job, rank, size), [pairs(job, peer, size) for peer in range(size)]
        x = source(rank, sum(to), dtype)
        wanted = np.concatenate([source(p, come[p][rank], dtype, start=starts(come[p])[rank]) for p in range(size)])
        options["out"] = empty(wanted.size) if give_out else None
        if job.counts:
            options |= {"send_counts": to, "recv_counts": [come[p][rank] for p in range(size)]}

    before, changes = x.copy(), job.kind == "broadcast" or (job.in_place and wanted is not None)
    given = as_array(x, job)
    result = getattr(comm, job.kind)(given, **options)
    if wanted is not None:
        assert type(result) is type(given), f"{job}: rank {rank} got a {type(result)}"
        if not equal(as_numpy(result), wanted):
            raise AssertionError(f"{job}: rank {rank} of {size} got {as_numpy(result)[:20]}, wanted {wanted[:20]}")
    if not changes:
        assert equal(as_numpy(given), before), f"{job}: rank {rank} of {size}: the input was changed"


def algorithms(kind: str) -> list[str | None]:
    shares = comm.transport not in ("mpi", "tcp")
    return [None] + [name for name in pycoll.algorithms(kind) if shares or name != "direct"]


def each() -> Iterator[tuple[str, str | None, np.dtype, str]]:
    """Two ranks do all of it. Other numbers of them, and devices, which a processor mostly stands in for, do another
    third each, and those that are both a sixth: PYCOLL_TEST_FULL=1 does all, and `make test` a third of these parts."""
    part = (1 / 6 if ON_DEVICE and SIZE > 2 else 1 / 3) / (3 if QUICK else 1)
    some = random.Random(SIZE) if (ON_DEVICE or SIZE != 2) and not FULL else None
    for kind in KINDS:
        for algo in algorithms(kind):
            for dtype in DTYPES:
                for op in OPS if kind in REDUCING else ("sum",):
                    if defined(op, dtype) and (some is None or some.random() < part):
                        yield kind, algo, dtype, op


@case
def matrix() -> None:
    """Every algorithm with every type and operator; tensors and arrays, in place and out of place.

    An algorithm sees neither the operator nor more of a type than its size: a type of each size, as a sum, takes all
    counts; all else one of them, not 0.
    """
    counts = sorted({0, 1, max(SIZE - 1, 0), SIZE + 1, 1009})
    choose = random.Random(7)  # the same on all ranks
    done = 0
    for kind, algo, dtype, op in each():
        whole = dtype in OF_EACH_SIZE and op == "sum"
        for turn, count in enumerate(counts if whole else [choose.choice(counts[1:])]):
            in_place = turn % 2 == 0 if whole else choose.random() < 0.5
            places = (False, True) if kind in ("allreduce", "reduce") and dtype in TELLING else (in_place,)
            for place in places:
                run(Job(kind, algo, dtype, op, count, place, torch=(done // 2) % 2 == 0))
                done += 1


@case
def uneven() -> None:
    """The v-forms: some chunks larger, some empty."""
    counts = tuple(0 if rank % 3 == 2 else 13 + rank for rank in range(SIZE))
    jobs = [(k, a, d, o) for k, a, d, o in each() if k in V_FORMS and o in ("sum", "avg")]
    for done, (kind, algo, dtype, op) in enumerate(jobs):
        run(Job(kind, algo, dtype, op, done, counts=counts, torch=done % 2 == 0))


@case
def large() -> None:
    """A million elements."""
    done = 0
    for kind in KINDS:
        count = 1_000_000 if kind in ("allreduce", "reduce", "broadcast") else 1_000_000 // SIZE
        for algo in algorithms(kind):
            for dtype in [TELLING[done // 2 % len(TELLING)]] if QUICK and (ON_DEVICE or SIZE != 2) else TELLING:
                run(Job(kind, algo, dtype, "sum", count, in_place=done % 2 == 0, torch=done % 3 == 0))
                done += 1


def sent_in(call: Callable[[], object]) -> int:
    before = comm.stats()["wire_bytes"]
    call()
    return comm.stats()["wire_bytes"] - before


@case
def bytes_are_the_senders() -> None:
    """Whoever has data that others need counts them, whether they are pushed, or read in its memory."""
    peers, headers = SIZE - 1, 256 * SIZE
    for kind in KINDS:
        jobs = [(None, 1), (None, 40_001), *((algo, 3001) for algo in algorithms(kind))]
        for algo, count in jobs:
            job, is_root = Job(kind, algo, TELLING[0], "sum", count), count % SIZE == RANK
            sent, chunk = sent_in(partial(run, job)), 4 * count * bool(peers)
            gives = {"broadcast": is_root, "scatter": is_root, "reduce": not is_root, "gather": not is_root}
            copies = gives.get(kind, True) * (1 if kind in ("reduce", "gather") else peers)
            if kind != "allreduce" and not ON_DEVICE and comm.transport == "shm" and algo in (None, "direct"):
                assert sent == copies * chunk, (job, sent)
            elif copies:
                assert sent >= chunk * (peers if kind in ("scatter", "reduce_scatter", "alltoall") else 1), (job, sent)
            elif kind == "gather" or (SIZE == 2 and not (ON_DEVICE and kind == "reduce")):  # It passes nothing on.
                # A root hands its own chunk to its host's leader, like any other rank.
                has_leader = comm.node_rank > 0 and comm.events()[-1]["algorithm"] == "multilevel"
                assert sent <= headers + chunk * has_leader, (job, sent)
    if peers:
        x = as_array(np.zeros(3001, np.float32), job)
        sent = sent_in(lambda: comm.send(x, 1) if RANK == 0 else RANK == 1 and comm.recv(x, 0))
        assert 4 * 3001 <= sent <= 4 * 3001 + headers if RANK == 0 else sent == 0, sent
    if comm.transport == "shm" and not ON_DEVICE:
        x = comm.empty(6000 * SIZE, np.float32)  # Peers read it where it is.
        x[:] = 0
        assert sent_in(lambda: comm.broadcast(x, algo="direct")) == (RANK == 0) * peers * x.nbytes
        assert sent_in(lambda: comm.reduce(x, algo="direct")) == (RANK > 0) * x.nbytes
        assert sent_in(lambda: comm.allreduce(x, algo="direct")) == 2 * peers * x.nbytes // SIZE
