"""Gradient buckets, which let one collective average many gradients, and the division of parameters into them."""

from collections.abc import Callable, Hashable, Sequence

import torch

Named = tuple[str, torch.Tensor]


def is_frozen(parameter: torch.Tensor) -> bool:
    """Returns whether the parameter has no gradient, and no backward pass can give it one."""
    return not parameter.requires_grad and parameter.grad is None


def drop_non_finite_(memory: torch.Tensor) -> None:
    """Zeroes NaNs and infinities in place, so that state such as momentum does not carry them into later steps."""
    memory.masked_fill_(~torch.isfinite(memory), 0)


def plan(
    named: Sequence[Named],
    bucket_bytes: int | Callable[[torch.Tensor], int],
    kind_of: Callable[[torch.Tensor], Hashable] = lambda p: p.dtype,
) -> list[list[Named]]:
    """Divides parameters into buckets, in reverse order: the last ones are expected to get their gradients first.

    A bucket holds parameters with the same kind_of() (by default the dtype) and at most `bucket_bytes` bytes, or one
    larger parameter. Buckets are returned in the order in which a backward pass is expected to fill them.
    """
    closed: list[tuple[int, list[Named]]] = []
    filling: dict[Hashable, tuple[int, list[Named]]] = {}
    last: dict[Hashable, int] = {}
    for i, (name, parameter) in enumerate(reversed(named)):
        kind, size = kind_of(parameter), parameter.numel() * parameter.dtype.itemsize
        held, bucket = filling.get(kind, (0, []))
        if bucket and held + size > (bucket_bytes(parameter) if callable(bucket_bytes) else bucket_bytes):
            closed.append((last[kind], bucket))
            held, bucket = 0, []
        bucket.append((name, parameter))
        filling[kind] = (held + size, bucket)
        last[kind] = i
    closed += [(last[kind], bucket) for kind, (_, bucket) in filling.items()]
    return [bucket for _, bucket in sorted(closed, key=lambda entry: entry[0])]
