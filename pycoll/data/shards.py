"""Splits a data set into one shard per rank, and weights the losses of ranks that have unequal numbers of samples."""

import hashlib
import heapq
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from ..base.arguments import check_whole
from ..comm import Communicator, ContinuingCommunicator, init
from ..comm.world import continuing_or_plain_world
from ..errors import InvalidArgument


def by_index(count: int, parts: int, weights: Sequence[float] | None = None) -> list[range]:
    """Splits range(count) into `parts` consecutive ranges, equal or proportional to `weights` to within one index.

    count: the number of samples, at least 0.
    weights: one positive number per part, a rank's speed for example.
    """
    check_whole("by_index", "count", count, 0)
    check_whole("by_index", "parts", parts, 1)
    ends = np.round(np.cumsum(fractions("by_index", parts, weights)) * count).astype(int).tolist()
    ends[-1] = count
    return [range(begin, end) for begin, end in zip([0, *ends[:-1]], ends, strict=True)]


def by_hash(keys: Iterable[str | bytes | int], parts: int) -> list[list[int]]:
    """Splits `keys` into `parts` shards by hash, and returns each shard's indices into `keys`.

    A key's shard depends only on the key and `parts`, in any process. Adding a shard moves keys only to the new shard:
    a key belongs to the shard with the highest hash of (key, shard) (rendezvous hashing, Thaler and Ravishankar, 1998).
    """
    check_whole("by_hash", "parts", parts, 1)
    shards: list[list[int]] = [[] for _ in range(parts)]
    for position, key in enumerate(keys):
        data = key if isinstance(key, bytes) else str(key).encode()
        shards[max(range(parts), key=lambda part: _hash(data, part))].append(position)
    return shards


def by_size(sizes: Sequence[float], parts: int, weights: Sequence[float] | None = None) -> list[list[int]]:
    """Returns each part's indices into `sizes` (file sizes, for example), so that the parts' totals are balanced.

    Items are assigned largest first, each to the part that would have the smallest total for its weight. With equal
    weights, the largest total is at most 4/3 of the optimum (Graham, 1969).
    """
    check_whole("by_size", "parts", parts, 1)
    if any(not size >= 0 for size in sizes):
        raise InvalidArgument("by_size: a size is negative or not a number, wanted at least 0")
    speed = fractions("by_size", parts, weights)
    shards: list[list[int]] = [[] for _ in range(parts)]
    if weights is None:
        heap = [(0.0, 0, part) for part in range(parts)]  # load, entries: those without bytes are dealt out as well
        for position in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
            load, entries, part = heap[0]
            heapq.heapreplace(heap, (load + sizes[position], entries + 1, part))
            shards[part].append(position)
    else:
        loads = np.zeros(parts)
        for position in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
            part = int(np.argmin((loads + sizes[position]) / speed))
            loads[part] += sizes[position]
            shards[part].append(position)
    return [sorted(shard) for shard in shards]


def measured_speeds(work: Callable[[], Any], comm: Communicator | None = None, *, seconds: float = 0.2) -> list[float]:
    """Returns each rank's calls of `work` per second, for use as `weights` in by_index(), by_size() and Batches.

    Collective: all ranks measure at once. Every rank calls `work` (a training step without communication, for example)
    once to warm up, then for `seconds`, at least three times.
    """
    comm = init() if comm is None else comm
    work()
    comm.barrier()
    begin, calls = time.perf_counter(), 0
    while calls < 3 or time.perf_counter() - begin < seconds:
        work()
        calls += 1
    return comm.allgather(np.array([calls / (time.perf_counter() - begin)])).tolist()


def scale(samples: int, comm: Communicator | ContinuingCommunicator | None = None) -> float:
    """Returns the factor for this rank's mean loss that corrects for unequal batch sizes across ranks. Collective.

    With it, the mean of the ranks' losses equals the mean over all samples.

    samples: the number of samples in this rank's loss. It may be 0 on some ranks.

    comm: by default all ranks. After ``init(on_failure="continue")``, the survivors of a failure finish the call.
    """
    comm = continuing_or_plain_world() if comm is None else comm
    total = comm.allreduce(np.array([samples], np.int64))[0]
    return float(comm.size * samples / total) if total else 0.0


def fractions(caller: str, parts: int, weights: Sequence[float] | None) -> Any:
    """Returns the weights as float64[parts], normalized to a sum of 1. None gives equal weights.

    Raises InvalidArgument, which names `caller`, unless there are `parts` positive, finite weights.
    """
    if weights is None:
        return np.full(parts, 1 / parts)
    numbers = np.asarray(weights, np.float64)
    if numbers.shape != (parts,) or not (numbers > 0).all() or not np.isfinite(numbers).all():
        raise InvalidArgument(f"{caller}: weights are {list(weights)}, wanted {parts} positive numbers")
    return numbers / numbers.sum()


def _hash(key: bytes, part: int) -> bytes:
    return hashlib.blake2b(key, digest_size=8, salt=part.to_bytes(8, "little")).digest()
