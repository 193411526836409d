"""Compressed all-gather and reduce-scatter for an FSDP2 parameter group.

They implement torch's interfaces for custom collectives, AllGather and ReduceScatter.
"""

import math
from collections.abc import Callable, Container, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ...comm import Communicator
from ...runtime.torch_internals.fsdp import has_own_all_gather, reduced_parameters
from ...training.gradients.auto.auto_codec import AutoCodec
from ...training.gradients.compression import Compression
from ..reduce_op import operator_of
from .auto import AutoReductions
from .buffers import Packing, SymmetricBuffers
from .residuals import Residuals


class Link:
    """A communicator over a process group's ranks, with one buffer pool for weights and one for gradients."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.spans_machines = comm.node_size < comm.size
        self.weights, self.gradients = SymmetricBuffers(comm), SymmetricBuffers(comm)


@dataclass
class Passes:
    """Counts a parameter group's reduce-scatters. Codecs use the count as their step, for random seeds and schedules.

    The all-gathers of a forward and its backward pass see the same count, and so round the weights identically.
    """

    count: int = 0


class AllGather:
    """FSDP2's custom all-gather of one parameter group's weights, which are encoded if `compression` is given.

    group: torch's FSDPParamGroup.
    link: the Link over the ranks that shard the parameters.
    after_forward: the Link over the smaller group of ranks that reshard_after_forward=NUMBER uses, if any.
    """

    def __init__(
        self, group: Any, compression: Compression | None, passes: Passes, link: Link, after_forward: Link | None
    ) -> None:
        self._group, self._compression, self._passes = group, compression, passes
        self._link, self._post_forward_link = link, after_forward

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return self._current_link().weights.take(math.prod(size), dtype, device).view(*size)

    def __call__(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: Any, async_op: bool = False
    ) -> dist.Work | None:
        link, compression, packing = self._current_link(), self._compression, self._packing(input_tensor)
        comm: Any = link.comm
        async_op = async_op or (output_tensor.is_cuda and self._needs_thread(link))
        if compression is None or packing is None:
            link.weights.reserve(output_tensor.nbytes, output_tensor.device)
            work = comm.allgather(input_tensor, output_tensor, wait=not async_op)
            return _AllGatherWork([work], lambda: None) if async_op else None
        lossy, exact = _allocate_rows(packing, link, link.weights, output_tensor)
        packing.pack(input_tensor, lossy[comm.rank], exact[comm.rank])
        step = self._passes.count
        encoding = {"codec": compression.codec, "step": step, "intra_node": compression.intra_node}
        works = [comm.allgather(lossy[comm.rank], lossy, wait=not async_op, **encoding)]
        if packing.exact:
            works.append(comm.allgather(exact[comm.rank], exact, wait=not async_op))

        def unpack() -> None:
            packing.unpack(output_tensor.view(comm.size, -1), lossy, exact)
            if async_op and output_tensor.is_cuda:  # FSDP may wait on another stream than the one that allocated them.
                for tensor in (output_tensor, lossy, exact):
                    tensor.record_stream(torch.cuda.current_stream(tensor.device))

        if async_op:
            return _AllGatherWork(works, unpack)
        unpack()
        return None

    def _needs_thread(self, link: Link) -> bool:
        """Returns whether an all-gather of CUDA tensors must run asynchronously, on a host thread.

        It must if it spans machines, since a prefetch then cannot simply be enqueued on a stream. But it does not on a
        mesh of several dimensions, where ranks could then launch the all-gather and the other collectives in different
        orders.
        """
        return link.spans_machines and all(p.sharded_param.device_mesh.ndim == 1 for p in self._group.fsdp_params)

    def _current_link(self) -> Link:
        return (
            self._post_forward_link if self._post_forward_link and self._group.is_sharded_post_forward else self._link
        )

    def _packing(self, row: torch.Tensor) -> Packing | None:
        """Returns the packing of the weights, or None if nothing is to be encoded."""
        parameters = self._group.fsdp_params
        # Shards that were kept of the forward pass are rounded already. A tensor subclass has a format of its own.
        extended = any(map(has_own_all_gather, parameters))
        if self._compression is None or self._group.is_sharded_post_forward or extended:
            return None
        packing = Packing(self._compression, parameters, [p.param_dtype or p.orig_dtype for p in parameters], row.dtype)
        return packing if packing.lossy and packing.width == row.numel() else None


class _AllGatherWork(dist.Work):
    """The Work of all-gathers in flight, whose wait() unpacks their results into FSDP's buffer."""

    def __init__(self, works: Sequence[Any], unpack: Callable[[], None]) -> None:
        super().__init__()
        self._works, self._unpack = works, unpack

    def wait(self, timeout: Any = None) -> bool:
        for work in self._works:
            work.wait()
        self._unpack()
        self._works, self._unpack = (), lambda: None
        return True


class ReduceScatter:
    """FSDP2's custom reduce-scatter of one parameter group's gradients, which are encoded if `compression` is given.

    group: torch's FSDPParamGroup.
    """

    auto: AutoReductions | None = None
    plain: Any = None  # If it is set, this reduce-scatter of torch's handles whatever gets no codec.

    def __init__(
        self, group: Any, compression: Compression | None, passes: Passes, link: Link, residuals: Residuals
    ) -> None:
        self._group, self._compression, self._passes, self._link, self._residuals = (
            group,
            compression,
            passes,
            link,
            residuals,
        )
        self._has_allocated_input = False

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        # The input comes first. The output becomes the gradients, and would keep a buffer until they are cleared.
        if self._has_allocated_input:
            return torch.empty(*size, dtype=dtype, device=device)
        self._has_allocated_input = True
        return self._link.gradients.take(math.prod(size), dtype, device).view(*size)

    def __call__(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        packing = gradient_packing(self._group, self._compression, output_tensor)
        step = self._passes.count
        self._has_allocated_input, self._passes.count = False, step + 1
        reducer, is_partial = self._residuals.reducer, not self._group.all_reduce_grads
        with self.auto.timing(reducer, packing, input_tensor, is_partial=is_partial) if self.auto else nullcontext():
            packing = None if reducer.is_idle else packing
            if packing is None and self.plain:
                self.plain(output_tensor, input_tensor, group, op)
            else:
                self._reduce(output_tensor, input_tensor, op, packing, step)

    def _reduce(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, op: Any, packing: Packing | None, step: int
    ) -> None:
        link = self._link
        op = op if type(op) is dist.ReduceOp else dist.ReduceOp(op)
        operator = operator_of("compress_fsdp", op, input_tensor.dtype)
        if packing is None:
            link.gradients.reserve(input_tensor.nbytes, input_tensor.device)
            link.comm.reduce_scatter(input_tensor, output_tensor, **operator)
            return
        comm, rank = link.comm, link.comm.rank
        lossy, exact = _allocate_rows(packing, link, link.gradients, input_tensor)
        packing.pack(input_tensor.view(comm.size, -1), lossy, exact)
        self._residuals.reduce(packing, lossy, operator, step, out=lossy[rank])
        if packing.exact:
            comm.reduce_scatter(exact, exact[rank], **operator)
        packing.unpack(output_tensor, lossy[rank], exact[rank])


def gradient_packing(group: Any, compression: Compression | None, row: torch.Tensor) -> Packing | None:
    """Returns the packing of the gradients that an FSDPParamGroup is reducing, or None if nothing is to be encoded."""
    if compression is None:
        return None
    parameters = reduced_parameters() or [p for p in group.fsdp_params if p.sharded_param.requires_grad]
    packing = Packing(
        compression, parameters, [row.dtype] * len(parameters), row.dtype, _drift_prone_parameters(group, compression)
    )
    return packing if packing.lossy and packing.width == row.numel() else None


def _drift_prone_parameters(group: Any, compression: Compression) -> Container[Any]:
    """Returns the parameters that tensor parallelism replicates, if the codec could round their copies differently.

    That can happen with codec="auto", where each mesh chooses its own codec, and with error feedback, where a residual
    also depends on the neighbouring gradients in the buffer. Such parameters' gradients are sent uncompressed.
    """
    return group._pycoll_copied if compression.feedback or isinstance(compression.codec, AutoCodec) else ()


def _allocate_rows(
    packing: Packing, link: Link, buffers: SymmetricBuffers, like: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Allocates the arrays for the compressed and the uncompressed data, with a row for each rank. Collective."""
    ranks = link.comm.size
    count = ranks * packing.exact_width
    buffers.reserve(count * like.dtype.itemsize, like.device)
    exact = buffers.take(count, like.dtype, like.device).view(ranks, packing.exact_width)
    # Between the GPUs of a machine the kernels convert halves themselves. Elsewhere that would take another copy.
    halves = like.dtype in (torch.float16, torch.bfloat16) and like.is_cuda and not link.spans_machines
    return like.new_empty((ranks, packing.lossy_width), dtype=like.dtype if halves else torch.float32), exact
