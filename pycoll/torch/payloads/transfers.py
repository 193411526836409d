"""Asynchronous exchanges by a process group of any backend.

NCCL runs them on the stream of its other calls, and a wait makes only the current stream wait.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

_TAG = 29_000  # Backends that have tags keep these messages apart from the script's.
_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # by torch's release

#: It starts an exchange, yields so that other work can be enqueued meanwhile, and then waits.
Steps = Iterator[None]


def all_gather(out: torch.Tensor, x: torch.Tensor, group: Any) -> Steps:
    return _awaiting([_all_gather(out, x, group, async_op=True)])


def all_to_all(out: torch.Tensor, received: list[int], x: torch.Tensor, sent: list[int], group: Any) -> Steps:
    return _awaiting([dist.all_to_all_single(out, x, received, sent, group, async_op=True)])


def exchange(received: Mapping[int, torch.Tensor], sent: Mapping[int, torch.Tensor], group: Any) -> Steps:
    """With some ranks. An all-to-all would make NCCL connect all pairs, also those whose parts are empty."""
    messages = [
        dist.P2POp(call, tensor, group=group, tag=_TAG, group_peer=peer)
        for call, tensors in ((dist.irecv, received), (dist.isend, sent))
        for peer, tensor in tensors.items()
        if tensor.numel()
    ]
    return _awaiting(dist.batch_isend_irecv(messages) if messages else [])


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
