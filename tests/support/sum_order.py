"""Groups with drawn nodes and sites, and the NumPy reference of the tree in docs/reference/algorithms.md."""

import os

import ml_dtypes
import numpy as np

import pycoll
from pycoll.runtime.bootstrap import group
from pycoll.runtime.environment.settings import Settings
from support.launch import FileRendezvous

FLOATS = [np.dtype(each) for each in (np.float16, ml_dtypes.bfloat16, "f4", "f8", "c8", "c16")]


def regrouped(comm, folder, *, nodes=None, sites=None, transport="auto", invariant=False):
    """A new group of forked ranks. nodes, sites: those of each rank."""
    folder.mkdir(exist_ok=True)
    os.environ.update(PYCOLL_INVARIANT=str(int(invariant)), PYCOLL_INTERFACE="lo", PYCOLL_HEARTBEAT="120")
    os.environ["PYCOLL_SITE"] = str(sites[comm.rank]) if sites else ""
    group.node_key = lambda: f"node-{nodes[comm.rank] if nodes else 0}"
    settings = Settings.from_environment(120, transport)
    return pycoll.Communicator(group.make_group(FileRendezvous(folder, comm.rank, comm.size, 120), settings))


def tree_sum(parts, divisor=1):
    if len(parts) == 1:
        return parts[0]
    first = 1 << (len(parts) - 1).bit_length() - 1
    wide = np.float32 if parts[0].itemsize == 2 else parts[0].dtype
    total = tree_sum(parts[:first]).astype(wide) + tree_sum(parts[first:]).astype(wide)
    real = total.view(total.real.dtype)
    return (real / real.dtype.type(divisor)).view(wide).astype(parts[0].dtype)


def drawn_parts(random, ranks, count, dtype):
    parts = random.standard_normal((ranks, count * (1 + (dtype.kind == "c"))), np.float32)
    return list(parts.astype(f"f{dtype.itemsize // 2}").view(dtype) if dtype.kind == "c" else parts.astype(dtype))


def drawn_counts(random, ranks, count):
    """Uneven chunks, some of which may be empty."""
    return np.diff([0, *np.sort(random.integers(0, count + 1, ranks - 1)), count]).tolist()


def check_invariant_sums(comm, seed, calls, place=lambda x: x, read=lambda x: x, longest=150_000):
    """place: moves a NumPy array to where the sums run. read: brings it back."""
    random, rank = np.random.default_rng(seed), comm.rank
    for call in range(calls):
        dtype, op = FLOATS[call % len(FLOATS)], random.choice(["sum", "avg"])
        kind, root = random.choice(["allreduce", "reduce", "reduce_scatter"]), int(random.integers(comm.size))
        count = int(np.exp(random.uniform(0, np.log(longest))) if random.random() < 0.7 else longest - root)
        parts, counts = drawn_parts(random, comm.size, count, dtype), drawn_counts(random, comm.size, count)
        wanted, x = tree_sum(parts, comm.size if op == "avg" else 1), place(parts[rank].copy())
        if random.random() < 0.3 and isinstance(x, np.ndarray):
            x = comm.empty(count, dtype)
            x[...] = parts[rank]
        if kind == "allreduce":
            got = comm.allreduce(x, op, wait=False).result() if random.random() < 0.3 else comm.allreduce(x, op)
        elif kind == "reduce":
            comm.reduce(x, op, root)
            got, wanted = x, wanted if rank == root else parts[rank]
        else:
            wanted = wanted[sum(counts[:rank]) :][: counts[rank]]
            got = comm.reduce_scatter(x, place(np.empty_like(wanted)), op=op, counts=counts)
        assert read(got).tobytes() == wanted.tobytes(), (seed, kind, op, dtype, count)


def check_site_collectives(comm, seed, calls, place=lambda x: x, read=lambda x: x):
    """The numbers are small and whole, so that every order gives the same sum."""
    random, rank, size = np.random.default_rng(seed), comm.rank, comm.size
    for call in range(calls):
        dtype = np.dtype(random.choice([np.float32, np.float16, np.int64]))
        count, root = int(random.choice([33_000, 70_001, 400_003])), int(random.integers(size))
        parts, counts = (random.integers(-4, 5, (size, count)) * size).astype(dtype), drawn_counts(random, size, count)
        own, op = slice(sum(counts[:rank]), sum(counts[: rank + 1])), random.choice(["sum", "avg", "max"])
        total = parts.max(0) if op == "max" else (parts.sum(0, np.int64) // (size if op == "avg" else 1)).astype(dtype)
        x, kind = (
            place(parts[rank].copy()),
            ("allreduce", "reduce", "reduce_scatter", "allgather", "broadcast")[call % 5],
        )
        if kind == "allreduce":
            got, wanted = comm.allreduce(x, op), total
        elif kind == "reduce":
            comm.reduce(x, op, root)
            got, wanted = x, total if rank == root else parts[rank]
        elif kind == "reduce_scatter":
            got, wanted = comm.reduce_scatter(x, place(np.empty_like(total[own])), op=op, counts=counts), total[own]
        elif kind == "allgather":
            got, wanted = comm.allgather(place(total[own].copy()), x, counts=counts), total
        else:
            got, wanted = comm.broadcast(x, root), parts[root]
        assert (read(got) == wanted).all(), (seed, kind, op, dtype, count)


def check_slow_hosts(comm, slow, dtype, place=lambda x: x, read=lambda x: x):
    """slow: the ranks that are sites by themselves. Error feedback makes the mean of the results approach the sum."""
    counts, steps = [70_001, 5, 150_000], 4
    parts = np.random.default_rng(0).standard_normal((comm.size, sum(counts))).astype(dtype)
    exact = parts.sum(0, np.float32)
    for name, width, most_error in (("int8", 1, 0.005), ("elias:2", 0.25, 0.3), ("shared", 2, 0.05)):
        codec, total = pycoll.codec.parse(name), np.zeros_like(exact)
        feedback, before = pycoll.Feedback(exact), comm.stats()["wire_bytes"]
        for _ in range(steps):
            arrays = [place(each.copy()) for each in np.split(parts[comm.rank], np.cumsum(counts)[:-1])]
            comm.allreduce(arrays, codec=codec, feedback=feedback)
            total += np.concatenate(list(map(read, arrays)))
        sent = (comm.stats()["wire_bytes"] - before) / steps / len(exact)
        assert comm.rank not in slow or sent < 1.1 * width, (name, sent)
        assert np.linalg.norm(total / steps - exact) < most_error * np.linalg.norm(exact), name
        assert len(set(comm.allgather_object(total.tobytes()))) == 1, name
