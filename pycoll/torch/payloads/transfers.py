"""Asynchronous exchanges by a process group of any backend.

NCCL runs them on the stream of the group's other calls, and a wait makes only the current stream wait. Two groups'
calls may run at once, which is safe as long as all ranks start them in one order.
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
    """Starts an all-to-all in which most parts are empty. Collective.

    A small group uses a real all-to-all, since each point-to-point message costs the host about as much as a whole
    collective. A large group uses a batch of such messages, since an all-to-all makes NCCL connect all pairs of ranks,
    even those whose parts are empty.
    """
    return (all_to_all if group.size() <= _MOST_CONNECTED else _batch)(out, received, x, sent, group)


class Neighbours:
    """The ranks of a group that are on this rank's host. Construction is collective over the group.

    They cannot use the group's all-to-all: NCCL sends its empty parts too, and so waits for every other host. They get
    a subgroup, unless the job has ranks outside the group, which would not make one. In that case they use
    point-to-point messages.
    """

    def __init__(self, group: Any, ranks: Sequence[int]) -> None:
        self._group, self._ranks = group, ranks
        self._subgroup = subgroup(group, ranks) if group.size() == dist.get_world_size() else None

    def exchange(self, out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts) -> None:
        """Runs an all-to-all, which the current stream waits for. The counts are by the ranks of the whole group."""
        if self._subgroup is None:
            finish(_batch(out, received, x, sent, self._group))
            return
        received, sent = ({self._ranks.index(rank): n for rank, n in each.items()} for each in (received, sent))
        finish(all_to_all(out, received, x, sent, self._subgroup))


def _batch(out: torch.Tensor, received: Counts, x: torch.Tensor, sent: Counts, group: Any) -> Steps:
    """Starts an all-to-all as a batch of messages, without the empty parts."""
    incoming, outgoing = _parts(out, received), _parts(x, sent)
    if group.rank() in outgoing:
        incoming.pop(group.rank()).copy_(outgoing.pop(group.rank()))
    messages = [
        dist.P2POp(call, tensor, dist.get_global_rank(group, peer), group, _TAG)
        for call, tensors in ((dist.irecv, incoming), (dist.isend, outgoing))
        for peer, tensor in tensors.items()
        if tensor.numel()
    ]
    return _wait_steps(dist.batch_isend_irecv(messages) if messages else [])


def _parts(x: torch.Tensor, counts: Counts) -> dict[int, torch.Tensor]:
    return dict(zip(counts, x.split(list(counts.values())), strict=True)) if counts else {}


def _wait_steps(works: list[Any]) -> Steps:
    yield
    for work in works:
        work.wait()


def run_in_pairs(tasks: Iterator[Steps]) -> None:
    """Runs the tasks two at a time, so that the kernels of one overlap the other's exchange."""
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
    """Runs the next step, and returns False if there was none."""
    return next(steps, False) is None
