"""Asynchronous all-gathers and all-to-alls through a torch process group of any backend.

NCCL runs them on the same stream as the group's other calls, and waiting for one blocks only the current stream, not
the host. Two groups' calls may run at once, which is safe as long as all ranks start them in the same order.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ...runtime.torch_internals.subgroups import subgroup

_MOST_CONNECTED = 64  # In a group of at most so many ranks, NCCL may connect all pairs.
_TAG = 29_000  # Backends that have tags keep these messages apart from the script's.
# The name depends on torch's release.
_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor

#: A generator that starts an exchange, yields so that other work can be enqueued meanwhile, and then waits.
Steps = Iterator[None]
#: The elements for each peer, or from it, in the order of their ranks. They lie side by side in one tensor.
Counts = Mapping[int, int]


def all_gather(out: torch.Tensor, x: torch.Tensor, group: Any) -> Steps:
    return _wait_steps([_all_gather(out, x, group, async_op=True)])


def all_to_all(out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts, group: Any) -> Steps:
    incoming, outgoing = ([each.get(rank, 0) for rank in range(group.size())] for each in (received, sent))
    return _wait_steps([dist.all_to_all_single(out, x, incoming, outgoing, group, async_op=True)])


def exchange(out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts, group: Any) -> Steps:
    """Starts an all-to-all in which most pairs of ranks send each other nothing. Collective.

    A small group uses a real all-to-all, since each point-to-point message costs the host about as much as a whole
    collective. A large group uses a batch of point-to-point messages, since an all-to-all makes NCCL connect all pairs
    of ranks, even those with nothing to send.
    """
    return (all_to_all if group.size() <= _MOST_CONNECTED else _all_to_all_by_messages)(out, received, x, sent, group)


class Neighbours:
    """Runs all-to-alls among the group's ranks on this rank's host. Construction is collective over the group.

    The whole group's all-to-all would wait for every other host, since NCCL sends empty parts too. So the host's ranks
    get a subgroup. If the job has ranks outside the group, point-to-point messages are used instead, since every rank
    of the job would have to create a subgroup.
    """

    def __init__(self, group: Any, ranks: Sequence[int]) -> None:
        self._group, self._ranks = group, ranks
        self._subgroup = subgroup(group, ranks) if group.size() == dist.get_world_size() else None

    def exchange(self, out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts) -> None:
        """Runs an all-to-all among this host's ranks, which the current stream waits for.

        received, sent: the number of elements from and for each peer, keyed by its rank in the whole group.
        """
        if self._subgroup is None:
            finish(_all_to_all_by_messages(out, received, x, sent, self._group))
            return
        received, sent = ({self._ranks.index(rank): n for rank, n in each.items()} for each in (received, sent))
        finish(all_to_all(out, received, x, sent, self._subgroup))


def _all_to_all_by_messages(out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts, group: Any) -> Steps:
    """Starts an all-to-all as a batch of point-to-point messages, skipping empty ones."""
    incoming, outgoing = _split_by_peer(out, received), _split_by_peer(x, sent)
    if group.rank() in outgoing:
        incoming.pop(group.rank()).copy_(outgoing.pop(group.rank()))
    messages = [
        dist.P2POp(call, tensor, dist.get_global_rank(group, peer), group, _TAG)
        for call, tensors in ((dist.irecv, incoming), (dist.isend, outgoing))
        for peer, tensor in tensors.items()
        if tensor.numel()
    ]
    return _wait_steps(dist.batch_isend_irecv(messages) if messages else [])


def _split_by_peer(x: torch.Tensor, counts: Counts) -> dict[int, torch.Tensor]:
    return dict(zip(counts, x.split(list(counts.values())), strict=True)) if counts else {}


def _wait_steps(works: list[Any]) -> Steps:
    yield
    for work in works:
        work.wait()


def run_in_pairs(tasks: Iterator[Steps]) -> None:
    """Interleaves the generators two at a time, so that the kernels of one overlap with the other's communication."""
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
    """Runs the generator up to its next yield. Returns False if it has finished instead."""
    return next(steps, False) is None
