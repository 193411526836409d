"""Asynchronous exchanges by a process group of any backend.

NCCL runs them on the stream of its other calls, and a wait makes only the current stream wait.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

_MOST_CONNECTED = 64  # In a group of at most so many ranks, NCCL may connect all pairs.
_TAG = 29_000  # Backends that have tags keep these messages apart from the script's.
_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # by torch's release

#: It starts an exchange, yields so that other work can be enqueued meanwhile, and then waits.
Steps = Iterator[None]
#: The elements for each peer, or from it, in the order of their ranks. They lie side by side in one tensor.
Counts = Mapping[int, int]


def all_gather(out: torch.Tensor, x: torch.Tensor, group: Any) -> Steps:
    return _awaiting([_all_gather(out, x, group, async_op=True)])


def all_to_all(out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts, group: Any) -> Steps:
    incoming, outgoing = ([each.get(rank, 0) for rank in range(group.size())] for each in (received, sent))
    return _awaiting([dist.all_to_all_single(out, x, incoming, outgoing, group, async_op=True)])


def exchange(out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts, group: Any) -> Steps:
    """An all-to-all in which most parts are empty. Collective.

    Each message of a batch costs the host about as much as a whole collective. But an all-to-all makes NCCL connect all
    pairs, also those whose parts are empty, which a large group cannot afford.
    """
    if group.size() <= _MOST_CONNECTED:
        return all_to_all(out, received, x, sent, group)
    incoming, outgoing = _parts(out, received), _parts(x, sent)
    if group.rank() in outgoing:
        incoming.pop(group.rank()).copy_(outgoing.pop(group.rank()))
    messages = [
        dist.P2POp(call, tensor, group=group, tag=_TAG, group_peer=peer)
        for call, tensors in ((dist.irecv, incoming), (dist.isend, outgoing))
        for peer, tensor in tensors.items()
        if tensor.numel()
    ]
    return _awaiting(dist.batch_isend_irecv(messages) if messages else [])


def _parts(x: torch.Tensor, counts: Counts) -> dict[int, torch.Tensor]:
    return dict(zip(counts, x.split(list(counts.values())), strict=True)) if counts else {}


def _awaiting(works: list[Any]) -> Steps:
    yield
    for work in works:
        work.wait()


def run_in_pairs(tasks: Iterator[Steps]) -> None:
    """Two take turns at a time, so that the kernels of one run while the other's exchange is under way."""
    running: list[Steps] = []
    for task in tasks:
        if _advance(task):
            running.append(task)
        while len(running) == 2:
            oldest = running.pop(0)
            running += [oldest] * _advance(oldest)
    for task in running:
        finish(task)


def finish(steps: Steps) -> None:
    while _advance(steps):
        pass


def _advance(steps: Steps) -> bool:
    """False at their end."""
    return next(steps, False) is None
