"""DistributedDataParallel's gradients in memory that the ranks of a node share: a bucket is averaged where it lies.

model = DistributedDataParallel(net, gradient_as_bucket_view=True)
model.register_comm_hook(pycoll.torch.SharedBuckets(), pycoll.torch.allreduce_hook)
"""

# No postponed annotations: DDP compares those of the hook with its own types.
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...errors import InvalidArgument
from ..group import ProcessGroup
from ..staging import can_reach


class SharedBuckets:
    """The state of allreduce_hook, one for each DDP model: which of its buckets are in symmetric memory.

    process_group: DDP's group, with the pycoll backend; the default group if none is given.
    """

    def __init__(self, process_group: Any = None) -> None:
        self._given = process_group
        self._places: dict[int, torch.Tensor] = {}  # by DDP's number; kept, so that no other bucket gets their address

    @property
    def _group(self) -> ProcessGroup:
        group = self._given or dist.group.WORLD
        if not isinstance(group, ProcessGroup):
            raise InvalidArgument(f"SharedBuckets: the process group is {group}, wanted one over pycoll")
        return group

    def _move(self, index: int, buffer: torch.Tensor) -> None:
        """Once for each bucket, and again when DDP has made its buckets anew.

        Ranks allocate together, where a bucket has a length that it did not have: that is so on all. Only its memory is
        another, on one of them alone, where that has run out of batches in DDP's join() and gives zeros each time.
        """
        place = self._places.get(index)
        if place is not None and place.data_ptr() == buffer.data_ptr():
            return
        if place is None or place.numel() != buffer.numel() or place.dtype != buffer.dtype:
            place = self._group.communicator.empty(buffer.numel(), buffer.dtype, device=buffer.device)
        if place.untyped_storage().nbytes() == buffer.untyped_storage().nbytes():
            _swap_memory(buffer, place)
        self._places[index] = buffer

    def _start(self, bucket: dist.GradBucket) -> Any:
        buffer = bucket.buffer()
        if can_reach(buffer) and buffer.layout is torch.strided and hasattr(torch.UntypedStorage, "_swap_data_ptr_"):
            self._move(bucket.index(), buffer)
        opts = c10d.AllreduceOptions()
        opts.reduceOp = dist.ReduceOp.AVG
        return self._group.allreduce([buffer], opts).get_future().then(lambda future: future.value()[0])


def _swap_memory(a: torch.Tensor, b: torch.Tensor) -> None:
    """Both keep their values, and so do DDP's views of them: it is the storage's memory that changes."""
    values = a.clone()
    a.copy_(b)
    b.copy_(values)
    a.untyped_storage()._swap_data_ptr_(b.untyped_storage())


def allreduce_hook(state: SharedBuckets, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """A hook for DistributedDataParallel.register_comm_hook(): averages gradients over ranks in place."""
    return state._start(bucket)
