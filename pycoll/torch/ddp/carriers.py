"""The two ways on which the DDP hook's gradients travel."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...comm import Communicator, ContinuingCommunicator
from ...comm.internal import call
from ...errors import InvalidArgument, MismatchError
from ...runtime.bootstrap import group as bootstrap
from ...runtime.messages.agreement import agreement
from ...training.gradients.compression import Compression
from ...training.gradients.layout import RowMajorLayout
from ...training.gradients.low_rank_mean import LowRankMean
from ...training.gradients.mean_factory import mean_for
from ...training.gradients.overlap import BucketOverlap
from ...training.gradients.reducer import Reducer
from ...training.gradients.store import View
from ..backend import RoutedGroup
from ..group import ProcessGroup, make_group
from ..payloads.buffers import BufferPool
from ..payloads.group_allreduce import GroupAllreduce
from ..payloads.group_mean import GroupMean, as_one, start_as_ddp
from ..payloads.link import GroupLink
from ..work import Done, Work
from .bucket_work import BucketWork, Enqueued, SideStreams

Gradients = dict[torch.Tensor, torch.Tensor]  # They are flat, and known by their parameters.


def has_gpu_backend(group: Any) -> bool:
    """True if a backend such as NCCL carries the group's CUDA tensors. Gloo would copy them to the host, and block."""
    if isinstance(group, ProcessGroup) and not (isinstance(group, RoutedGroup) and "cuda" in group.others):
        return False
    if not (isinstance(group, ProcessGroup) or torch.device("cuda") in group._device_types):
        return False
    return bool(group._get_backend(torch.device("cuda")).name() != "gloo")


def takes_cpu_tensors(group: Any) -> bool:
    return isinstance(group, ProcessGroup) or torch.device("cpu") in group._device_types


class CommunicatorCarrier:
    """A communicator of pycoll's own, between the ranks of the process group. Construction is collective.

    parse: returns the meaning of the argument `codec`, which must be the same on all ranks.
    """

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
            self.compression = parse()
            facts.update(codec=str(self.compression), on_failure=on_failure)
        continues = on_failure == "continue"
        self.communicator = cast("Communicator", ContinuingCommunicator(comm, on_members)) if continues else comm
        self._overlap = BucketOverlap(self.compression, continues=continues)

    def overlap_buckets(self, buffer: torch.Tensor) -> None:
        """Lets a GPU encode one bucket while another travels. Collective."""
        self._overlap.open(self.communicator, buffer)

    def free_buffers(self) -> None:
        """The communicator manages its own."""

    def end_pass(self) -> None:
        """Ends the buckets that need this thread for it."""
        self._overlap.finish()

    def make_mean(self, reducer: Reducer, parameters: list[torch.Tensor], number: int) -> Any:
        """For the parameters of a bucket, of which the reducer takes some."""
        return mean_for(reducer, _view_without_gaps(reducer, parameters), self._overlap, number)

    def start(self, mean: Any, gradients: Gradients, step: int, *, is_last: bool) -> list[Any]:
        """Starts to average in place, and returns what is still under way. mean: None without lossy gradients."""
        lossy = {parameter: gradients[parameter] for parameter in (mean.view.layout.keys if mean else ())}
        dense = [gradient for parameter, gradient in gradients.items() if parameter not in lossy]
        works = [self._start_vectors(dense, is_last=is_last)] if dense else []
        if not lossy:
            return works
        matrices = [gradient.view(parameter.shape) for parameter, gradient in lossy.items()]
        work = mean.start(self.communicator, list(lossy.values()), matrices, step)
        if self.compression and self.compression.codec.needs_matrices and not isinstance(mean, LowRankMean):
            work.wait()  # It multiplies between two operations, which all ranks must start in one order.
            return works
        return [*works, work]

    def _start_vectors(self, dense: list[torch.Tensor], *, is_last: bool) -> Any:
        """Sending them to every rank would multiply their bytes, to save a latency that later buckets hide."""
        comm = self.communicator
        if is_last or not (dense[0].is_cpu and isinstance(comm, Communicator)):
            return comm.allreduce(dense, op="avg", wait=False)
        return call(comm, "allreduce", dense, dense, dense, False, op="avg", is_hidden=True)

    def start_dense(self, buffer: torch.Tensor) -> Any:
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

    def __init__(
        self, group: Any, parse: Callable[[], Compression | None], on_failure: str, parameters: Sequence[torch.Tensor]
    ) -> None:
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
        self._group, self._parameters, self._side = group, parameters[:1], SideStreams()
        self._pool = BufferPool()
        self.compression, error = None, ""
        try:
            self.compression = parse()
        except InvalidArgument as invalid:
            error = str(invalid)
        self._refusal = _refusal_of(self.compression, on_failure)
        every: list[Any] = [None] * self.size
        with self._on_own_device():
            dist.all_gather_object(every, (error, self._refusal, str(self.compression), bootstrap.node_key()), group)
        errors, refusals, codecs, self._hosts = zip(*every, strict=True)
        self._factors = cast("Communicator", GroupAllreduce(group, self._hosts, self._pool))
        # Settings that this carrier refuses on all ranks may still be meant for a model on the CPU.
        if error := next(filter(None, errors + refusals * (len(set(refusals)) > 1)), ""):
            raise InvalidArgument(error)
        for rank, theirs in enumerate(codecs):
            if theirs != codecs[0]:
                raise MismatchError(f"state: codec is {codecs[0]} on rank 0 and {theirs} on rank {rank}")

    def check_settings(self) -> None:
        """To be called once it is certain that this carrier is the one."""
        if self._refusal:
            raise InvalidArgument(self._refusal)

    def _on_own_device(self) -> AbstractContextManager[Any]:
        """NCCL sends objects from the current GPU, which is GPU 0 unless the script has selected one."""
        return torch.cuda.device_of(self._parameters[0]) if self._parameters else nullcontext()

    def overlap_buckets(self, buffer: torch.Tensor) -> None:
        """The side stream does so already."""

    def free_buffers(self) -> None:
        self._pool.clear()

    def end_pass(self) -> None:
        """All buckets are enqueued already."""

    def make_mean(self, reducer: Reducer, parameters: list[torch.Tensor], number: int) -> Any:
        if self.compression and self.compression.codec.has_encoded_factors:
            return LowRankMean(reducer, _view_without_gaps(reducer, parameters), None)
        return GroupMean.of_bucket(reducer, parameters, self._group, self._hosts, self._pool)

    def start(self, mean: Any, gradients: Gradients, step: int, *, is_last: bool) -> list[Any]:
        parts = list(gradients.values())
        with self._side.behind_current(parts[0].device):
            if isinstance(mean, LowRankMean):
                lossy = mean.view.layout.keys
                mean.start(self._factors, None, [gradients[parameter] for parameter in lossy], step).wait()
                parts = [gradient for parameter, gradient in gradients.items() if parameter not in lossy]
            elif mean:
                mean.average(parts, step)
                parts = []
            if parts:
                with as_one(parts) as whole:
                    start_as_ddp(whole, self._group).wait()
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


def _view_without_gaps(reducer: Reducer, parameters: list[torch.Tensor]) -> View:
    return reducer.store.view(RowMajorLayout.without_gaps(reducer.arranged(filter(reducer.takes, parameters))))


def _refusal_of(compression: Compression | None, on_failure: str) -> str:
    if on_failure == "continue":
        return "state: on_failure is 'continue', but the group's own backend has GPU tensors"
    if compression is None or not (compression.codec.encodes_alone or compression.codec.has_encoded_factors):
        return (
            f"state: codec is {compression and compression.codec!r}, but a process group of another backend "
            'needs a codec that encodes an array by itself, such as "elias:2", or "lowrank:0.5"'
        )
    return ""


Carrier = CommunicatorCarrier | GroupCarrier
