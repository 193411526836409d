"""Describes a step's gradient buckets, so that codec="auto" can choose a codec for them."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from ..compression import Compression
from .link_probe import Workload


class Contents(NamedTuple):
    """Describes one bucket of gradients for codec="auto".

    like: an array with the gradients' dtype and device.
    elements: the number of elements that a codec would compress.
    splits: with a codec, the bucket's uncompressed gradients would need a collective of their own.
    matrices: the compressed parameters, if the optimizer or hook could send their gradients as low-rank factors.
    """

    like: Any
    elements: int
    splits: bool = False
    matrices: Sequence[Any] = ()


def contents_of(compression: Compression, parameters: Sequence[Any]) -> Contents:
    """Describes a bucket with the gradients of these torch parameters."""
    from ...state.equal_tensors import is_plain

    matrices = list(filter(compression.takes, parameters))
    elements = sum(matrix.numel() for matrix in matrices)
    splits = 0 < len(matrices) < len(parameters)
    return Contents(parameters[0].detach(), elements, splits, matrices if all(map(is_plain, matrices)) else ())


def workload_of(buckets: Iterable[Contents]) -> Workload:
    """Combines a step's buckets into a Workload, which has the dtype and the device of the largest bucket."""
    buckets = list(buckets)
    like, matrices = max(buckets, key=lambda each: each.elements).like, [m for each in buckets for m in each.matrices]
    return Workload([each.elements for each in buckets], like, matrices=matrices)
