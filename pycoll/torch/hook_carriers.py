"""The two ways on which the DDP hook's gradients travel."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ..comm import Communicator, ContinuingCommunicator
from ..gradients.compression import Compression
from ..gradients.compressor import Compressor
from ..gradients.overlap import BucketOverlap
from ..gradients.rotated_mean import mean_for
from ..gradients.store import View
from ..messages.agreement import agreement
from .bucket_work import BucketWork, Enqueued, SideStreams
from .group import make_group
from .group_link import GroupLink
from .group_mean import GroupMean, agree_by_group, average
from .work import Done, Work

Gradients = dict[torch.Tensor, torch.Tensor]  # They are flat, and known by their parameters.


def start_as_ddp(buffer: torch.Tensor, group: Any) -> Any:
    """Starts to average with the bits that the script has without a hook."""
    return dist.all_reduce(buffer.mul_(1 / group.size()), group=group, async_op=True)


class CommunicatorCarrier:
    """A communicator of pycoll's own, between the ranks of the process group. Construction is collective.

    parse: returns the meaning of the argument `codec`, which must be the same on all ranks.
    """

    dense_group: Any = None  # If it is set, this process group has the buckets while "auto" uses no codec.

    def __init__(
        self,
        group: Any,
        parse: Callable[[], Compression | None],
        timeout: float,
        on_failure: str,
        on_members: Callable[[list[int]], object] | None,
        *,
        replaces_gloo: bool,
    ) -> None:
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
        store = dist.PrefixStore("pycoll.hook", c10d._get_process_group_store(group))
        comm = make_group(store, self.rank, self.size, timeout, "hook", replaces_gloo=replaces_gloo).communicator
        with agreement(comm, "state") as facts:
            self.how = parse()
            facts.update(codec=str(self.how), on_failure=on_failure)
        continues = on_failure == "continue"
        self.communicator = cast("Communicator", ContinuingCommunicator(comm, on_members)) if continues else comm
        self._overlap = BucketOverlap(self.how, continues=continues)

    def overlap_buckets(self, buffer: torch.Tensor) -> None:
        """Lets a GPU encode one bucket while another travels. Collective."""
        self._overlap.open(self.communicator, buffer)

    def make_mean(self, compressor: Compressor, view: View, number: int) -> Any:
        return mean_for(compressor, view, self._overlap, number)

    def start(self, mean: Any, lossy: Gradients, dense: list[torch.Tensor], step: int) -> list[Any]:
        """Starts to average in place, and returns what is still under way. mean: None without lossy gradients."""
        works = [self.communicator.allreduce(dense, op="avg", wait=False)] if dense else []
        if not lossy:
            return works
        matrices = [gradient.view(parameter.shape) for parameter, gradient in lossy.items()]
        work = mean.start(self.communicator, list(lossy.values()), matrices, step)
        if self.how and self.how.codec.needs_matrices:
            work.wait()  # It multiplies between two operations, which all ranks must start in one order.
            return works
        return [*works, work]

    def start_dense(self, buffer: torch.Tensor) -> Any:
        if self.dense_group is not None:
            return start_as_ddp(buffer, self.dense_group)
        return BucketWork([self.communicator.allreduce(buffer, op="avg", wait=False)], buffer)

    def work_for(self, works: list[Any], buffer: torch.Tensor) -> Work:
        return BucketWork(works, buffer) if works else Done([buffer])

    def link(self, device: torch.device) -> Communicator:
        """What "auto" measures."""
        return self.communicator

    def all_have(self, number: int) -> bool:
        """Whether it is the same on all ranks. Collective."""
        most, least = np.abs(self.communicator.allreduce(np.array([number, -number]), op="max")).tolist()
        return bool(most == least)

    def gather(self, state: Any, root: int) -> list[Any] | None:
        return self.communicator.gather_object(state, root)

    def stats(self) -> dict[str, Any]:
        return self._overlap.add_stats(self.communicator.stats())


class GroupCarrier:
    """The process group itself, where another backend such as NCCL has its CUDA tensors. Construction is collective.

    parameters: some of the model's, or none.
    """

    communicator = None

    def __init__(self, group: Any, parse: Callable[[], Compression], parameters: Sequence[torch.Tensor]) -> None:
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
        self._group, self._parameters, self._side = group, parameters[:1], SideStreams()
        with self._on_own_device():
            self.how, self._hosts = agree_by_group(group, parse)

    def _on_own_device(self) -> AbstractContextManager[Any]:
        """NCCL sends objects from the current GPU, which is GPU 0 unless the script has selected one."""
        return torch.cuda.device_of(self._parameters[0]) if self._parameters else nullcontext()

    def overlap_buckets(self, buffer: torch.Tensor) -> None:
        """The side stream does so already."""

    def make_mean(self, compressor: Compressor, view: View, number: int) -> Any:
        return GroupMean(compressor, view, self._group, self._hosts)

    def start(self, mean: Any, lossy: Gradients, dense: list[torch.Tensor], step: int) -> list[Any]:
        with self._side.behind_current([*lossy.values(), *dense][0].device):
            mean.average(list(lossy.values()), step, dense) if lossy else average(dense, self._group)
        return []

    def start_dense(self, buffer: torch.Tensor) -> Any:
        return start_as_ddp(buffer, self._group)

    def work_for(self, works: list[Any], buffer: torch.Tensor) -> Work:
        return Enqueued(buffer, self._side)

    def link(self, device: torch.device) -> Communicator:
        return cast("Communicator", GroupLink(self._group, self._hosts, device))

    def all_have(self, number: int) -> bool:
        numbers: list[Any] = [None] * self.size
        dist.all_gather_object(numbers, number, self._group)
        return len(set(numbers)) == 1

    def gather(self, state: Any, root: int) -> list[Any] | None:
        every: Any = [None] * self.size if self.rank == root else None
        with self._on_own_device():
            dist.gather_object(state, every, dist.get_global_rank(self._group, root), self._group)
        return cast("list[Any] | None", every)

    def stats(self) -> dict[str, Any]:
        return {}


Carrier = CommunicatorCarrier | GroupCarrier
