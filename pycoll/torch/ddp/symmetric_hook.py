"""Keeps DistributedDataParallel's gradients in memory that a node's ranks share, so buckets are averaged in place.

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
    """The state of allreduce_hook, one per DDP model. It tracks the buckets that were moved to symmetric memory.

    Symmetric memory is allocated collectively, and the ranks of a node access it in place.

    process_group: DDP's group, with the pycoll backend; the default group if none is given.
    """

    def __init__(self, process_group: Any = None) -> None:
        self._process_group = process_group
        # By DDP's bucket number. They are kept, so that no other bucket gets their address.
        self._symmetric_buffers: dict[int, torch.Tensor] = {}

    @property
    def _group(self) -> ProcessGroup:
        group = self._process_group or dist.group.WORLD
        if not isinstance(group, ProcessGroup):
            raise InvalidArgument(f"SharedBuckets: the process group is {group}, wanted one over pycoll")
        return group

    def _move_to_symmetric_memory(self, index: int, buffer: torch.Tensor) -> None:
        """Moves a bucket into symmetric memory: once, and again when DDP has rebuilt its buckets.

        Allocation is collective, so it happens only when a bucket's length or dtype changes, which all ranks see alike.
        A new address is not enough: it may change on a single rank, which has run out of batches under DDP's join() and
        sends newly allocated zeros.
        """
        place = self._symmetric_buffers.get(index)
        if place is not None and place.data_ptr() == buffer.data_ptr():
            return
        if place is None or place.numel() != buffer.numel() or place.dtype != buffer.dtype:
            place = self._group.communicator.empty(buffer.numel(), buffer.dtype, device=buffer.device)
        if place.untyped_storage().nbytes() == buffer.untyped_storage().nbytes():
            _swap_memory(buffer, place)
        self._symmetric_buffers[index] = buffer

    def _start(self, bucket: dist.GradBucket) -> Any:
        buffer = bucket.buffer()
        if can_reach(buffer) and buffer.layout is torch.strided and hasattr(torch.UntypedStorage, "_swap_data_ptr_"):
            self._move_to_symmetric_memory(bucket.index(), buffer)
        opts = c10d.AllreduceOptions()
        opts.reduceOp = dist.ReduceOp.AVG
        return self._group.allreduce([buffer], opts).get_future().then(lambda future: future.value()[0])


def _swap_memory(a: torch.Tensor, b: torch.Tensor) -> None:
    """Swaps the memory under two storages. Both tensors keep their values, and so do DDP's views of them."""
    values = a.clone()
    a.copy_(b)
    b.copy_(values)
    a.untyped_storage()._swap_data_ptr_(b.untyped_storage())


def allreduce_hook(state: SharedBuckets, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """A hook for DistributedDataParallel.register_comm_hook(): averages gradients over ranks in place."""
    return state._start(bucket)
