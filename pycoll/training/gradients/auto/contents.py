"""What "auto" needs to know of the buckets that a step sends."""

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from ....codec.parse import named
from ..compression import Compression
from .candidates import LOW_RANK
from .link_probe import Workload


class Contents(NamedTuple):
    """Describes one bucket.

    like: has the type and the device of its gradients. elements: how many of them a codec would take.
    splits: the others would then need a collective of their own.
    shapes: of the compressed parameters, if the front end could send these as low-rank factors.
    """

    like: Any
    elements: int
    splits: bool = False
    shapes: Sequence[Sequence[int]] = ()


def contents_of(compression: Compression, parameters: Sequence[Any]) -> Contents:
    """Describes a bucket with the gradients of these torch parameters."""
    shapes = [parameter.shape for parameter in parameters if compression.takes(parameter)]
    return Contents(parameters[0].detach(), sum(map(math.prod, shapes)), 0 < len(shapes) < len(parameters), shapes)


def workload_of(buckets: Iterable[Contents]) -> Workload:
    """Sums up a step's buckets. The largest decides the type and the device."""
    buckets, rank_for = list(buckets), named(LOW_RANK)._rank_for
    factored = [(math.prod(shape), rank) for each in buckets for shape in each.shapes if (rank := rank_for(shape))]
    return Workload(
        [each.elements for each in buckets],
        max(buckets, key=lambda each: each.elements).like,
        factorable=sum(count for count, _ in factored),
        products=sum(8 * rank * count for count, rank in factored),
    )
