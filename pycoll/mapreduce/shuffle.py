"""The shuffle, which partitions the mapped records and sends them to the ranks that reduce them."""

from collections.abc import Callable

import numpy as np

from .._records import Collector, Folder, Merge, RecordLog, Segments
from ..comm import Communicator
from ..data import by_size
from ..errors import Error, InvalidArgument
from ..runtime.messages.agreement import agreement
from .memory import Memory

_SAMPLE_KEYS = 4096  # over all ranks; the bounds of the ranges are chosen from them

#: Cuts a collector's records into a part for each rank: segments of each of its runs.
Cut = Callable[[Collector], list[list[Segments]]]


def cut_by_hash(comm: Communicator, collector: Collector) -> Cut:
    """Returns a partitioner that assigns hash buckets to the ranks so that their bytes are even.

    A rank that gets a large bucket, such as one with a very frequent key, gets fewer other buckets. Collective.
    """
    local_bytes = collector.bucket_bytes()
    total = comm.allreduce(local_bytes.astype(np.int64))
    masks = []
    for buckets in by_size(total.tolist(), comm.size):
        wanted = np.zeros(total.size, bool)
        wanted[buckets] = True
        masks.append(wanted.tolist())
    return lambda collector: [collector.of_buckets(mask) for mask in masks]


def cut_by_range(comm: Communicator, collector: Collector, memory: Memory) -> Cut:
    """Returns a partitioner that gives each rank a range of keys, in rank order, with about even bytes. Collective.

    The bounds are keys of a sample, which is taken from each rank's records at even distances in bytes.
    """
    sample = collector.sample()  # keys, each with the bytes that it stands for
    stride = max(
        len(sample) * comm.size // _SAMPLE_KEYS, sum(len(key) for key, _ in sample) * comm.size // memory.sample
    )
    step = max(min(stride, len(sample)), 1)  # a rank that has records sends a key
    thinned = [(key, nbytes * step) for key, nbytes in sample[step // 2 :: step]]
    everything = [entry for entries in comm.allgather_object(thinned) for entry in entries]
    everything.sort(key=lambda entry: (entry[0][1:], entry[0][:1]))  # a sampled key has its type in front
    bounds: list[bytes] = []
    if everything:
        ends = np.cumsum([nbytes for _, nbytes in everything])
        places = np.searchsorted(ends, ends[-1] * np.arange(1, comm.size) / comm.size).tolist()
        bounds = [everything[place][0] for place in places]
    lower: list[bytes | None] = [None, *bounds, *[None] * (comm.size - 1 - len(bounds))]
    upper: list[bytes | None] = [*lower[1:], None]
    return lambda collector: [collector.between(low, high) for low, high in zip(lower, upper, strict=True)]


def shuffle(
    comm: Communicator, parts: list[list[Segments]], fold: str, order: str, folder: Folder, memory: Memory
) -> tuple[list[list[Segments]], int]:
    """Sends each rank its part of the records, in rounds of one alltoallv each. Collective.

    Returns the segments received from each rank, in rank order, and the bytes that this rank sent. Raises on all ranks
    if one cannot read or write its files, or lacks the memory for the largest incoming records.
    """
    _check_memory(comm, parts, fold, memory)
    most = memory.round(comm.size)
    buffer = memory.buffer(sum(len(part) for part in parts))
    merges = [Merge(fold, order, part if rank != comm.rank else [], buffer) for rank, part in enumerate(parts)]
    received = [RecordLog(folder) for _ in range(comm.size)]
    outgoing = np.empty((comm.size, most), np.uint8)
    sent, failure = 0, None
    while True:
        counts = np.zeros(comm.size, np.int64)
        try:
            for rank, merge in enumerate(merges):
                counts[rank] = merge.fill(outgoing[rank]) if rank != comm.rank else 0
        except Exception as error:
            failure = error
        incoming_counts = _alltoall_counts(comm, counts, failure)
        if incoming_counts is None:
            break
        packed = np.concatenate([outgoing[rank, :count] for rank, count in enumerate(counts)])
        incoming = np.empty(int(incoming_counts.sum()), np.uint8)
        comm.alltoall(packed, incoming, send_counts=counts.tolist(), recv_counts=incoming_counts.tolist())
        sent += packed.size
        try:
            begin = 0
            for record_log, count in zip(received, incoming_counts.tolist(), strict=True):
                record_log.append(incoming[begin : begin + count])
                begin += count
        except Exception as error:
            failure = error
    return [parts[rank] if rank == comm.rank else [received[rank].segments()] for rank in range(comm.size)], sent


def _check_memory(comm: Communicator, parts: list[list[Segments]], fold: str, memory: Memory) -> None:
    """Raises InvalidArgument on all ranks if one lacks the memory to merge its outgoing or incoming records.

    A merge may hold the largest record of each of its inputs at once.
    """
    largest = np.array([max((s.largest for s in part), default=0) for part in parts], np.int64)
    others = comm.alltoall(largest)
    others[comm.rank] = 0
    at_once = max(
        sum(s.largest for part in parts for s in part), int(others.sum()) + sum(s.largest for s in parts[comm.rank])
    )
    with agreement(comm, "mapreduce"):
        if fold != "set" and at_once > memory.left:
            raise InvalidArgument(
                f"mapreduce: rank {comm.rank}: records of {max(largest.max(), others.max())} bytes are too large: "
                f"{at_once} bytes would be merged at once, and memory= leaves {memory.left}"
            )


def _alltoall_counts(comm: Communicator, counts: np.ndarray, failure: Exception | None) -> np.ndarray | None:
    """Returns the bytes that each rank sends this one in this round, or None if all are done.

    Raises if a rank has failed.
    """
    outgoing_pairs = np.stack([counts, np.full(comm.size, -1 if failure else int(counts.sum()))], axis=1)
    incoming_pairs = comm.alltoall(outgoing_pairs).reshape(comm.size, 2)
    if failure:
        raise failure
    if failed := np.flatnonzero(incoming_pairs[:, 1] < 0).tolist():
        raise Error(f"mapreduce: rank {failed[0]} failed in the shuffle; its own error says why")
    return np.ascontiguousarray(incoming_pairs[:, 0]) if incoming_pairs[:, 1].any() else None
