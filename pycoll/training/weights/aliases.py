"""Finds tensors that share memory: tied weights, overlapping views and shared mappings.

The functions identify tensors by their indices in the given list.
"""

import re
from bisect import bisect
from collections.abc import Iterable, Sequence
from pathlib import Path

from .tensors import Tensor


def ties_of(tensors: Sequence[Tensor]) -> dict[int, int]:
    """Maps the index of each tensor that is the same view of memory as an earlier one to the first such index."""
    first: dict[object, int] = {}
    found = (first.setdefault((x.device, x.address, x.strides, x.description), i) for i, x in enumerate(tensors))
    return {i: earlier for i, earlier in enumerate(found) if earlier != i}


def tied_groups(count: int, ties_by_rank: Iterable[dict[int, int]]) -> list[list[int]]:
    """Partitions the indices of `count` tensors into groups that are tied (share memory) on any rank.

    Ties can differ between ranks, because casting a state dict to another dtype unties its tensors.
    """
    groups = [[i] for i in range(count)]
    for one, other in {pair for ties in ties_by_rank for pair in ties.items()}:
        merged = sorted({*groups[one], *groups[other]})
        for i in merged:
            groups[i] = merged
    return [group for i, group in enumerate(groups) if group[0] == i]


def overlapping(tensors: Sequence[Tensor], ties: dict[int, int]) -> set[int]:
    """Returns the indices of tensors whose address ranges intersect, other than by a tie, or that may self-overlap."""
    found = {i for i, x in enumerate(tensors) if _repeats_memory(x)}
    reach, furthest = ("", 0), -1
    extents = ((x.extent(), i) for i, x in enumerate(tensors) if i not in ties and x.bits.nbytes)
    for (device, begin, end), i in sorted(extents):
        if (device, begin) < reach:
            found |= {i, furthest}
        if (device, end) > reach:
            reach, furthest = (device, end), i
    return found


def in_shared_memory(tensors: Sequence[Tensor]) -> set[int]:
    """Returns the indices of tensors that another process may write: in a shared mapping or on a device (CUDA IPC)."""
    try:
        maps = Path("/proc/self/maps").read_bytes()
    except OSError:
        return set(range(len(tensors)))
    bounds = [int(address, 16) for pair in re.findall(rb"\n(\w+)-(\w+) rw.s", b"\n" + maps) for address in pair]
    return {i for i, x in enumerate(tensors) if x.device != "cpu" or bisect(bounds, x.address) % 2}


def _repeats_memory(x: Tensor) -> bool:
    """Returns whether the elements may share memory, judging by its strides, as after expand() or unfold()."""
    span = x.bits.itemsize
    for stride, n in sorted(zip(map(abs, x.strides), x.bits.shape, strict=True)):
        if n > 1 and stride < span:
            return True
        span += (n - 1) * stride
    return False
