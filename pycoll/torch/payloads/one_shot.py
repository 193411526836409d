"""The compressed all-reduce of one bucket slice between two ranks, which send each other their whole encoded slice."""

from typing import Any

import torch

from ...codec import Codec, Elias
from .buffers import Buffers
from .transfers import Steps, all_to_all
from .two_shots import Encoding


def takes_one_shot(codec: Codec, ranks: int) -> bool:
    """Returns whether to use the one-shot all-reduce, in which the ranks send each other their whole encoded slice.

    pycoll's communicator decides the same way. With two ranks, it sends no more bytes than a two-shot all-reduce
    (reduce-scatter, then all-gather). It also avoids encoding the sum, to which a coarse codec would add much error.
    """
    return ranks == 2 and isinstance(codec, Elias)


def average_pair(
    group: Any, encoding: Encoding, x: torch.Tensor, residual: torch.Tensor | None, buffers: Buffers
) -> Steps:
    """A generator that averages `x` in place between two ranks, and yields during the transfer. Collective."""
    payloads, core, step, index, rule = encoding
    rank, length = group.rank(), payloads.bytes(core, len(x))
    wires, peer = buffers.take("received", 2 * length), 1 - rank
    own, received = (wires[each * length :][:length] for each in (rank, peer))
    payloads.encode(core, x, residual, [(0, len(x), 0)], own, step, rank, index, 1, rule)
    yield from all_to_all(received, {peer: length}, own, {peer: length}, group)
    mean = x if x.dtype == torch.float32 else torch.empty_like(x, dtype=torch.float32)
    payloads.sum(core, mean, x, None, [0, length], wires, 2)
    if mean is not x:
        x.copy_(mean)
