"""Compressed averaging through a process group of any backend, such as NCCL, which sends the encoded data as bytes.

Gradients are encoded and decoded on their own device, so only encoded data leaves a GPU.
"""

import time
from collections.abc import Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import accumulate
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from ...codec import Codec, decode, encode, most_bytes
from ...codec.feedback import Feedback
from ...comm.encoding import encoders_of
from ..work import Done
from .buffers import BufferPool
from .slices import Slices, in_float32
from .transfers import all_gather, finish

_OPS = {"avg": dist.ReduceOp.SUM, "max": dist.ReduceOp.MAX}


class GroupChannel:
    """Implements Channel over a torch process group. Its calls are collective, and run on the current stream.

    It reuses its buffers at once, so all its compressed calls must be on one stream.

    device: the device from which NumPy arrays and Python objects are sent.
    hosts: each rank's host; by default each rank counts as a host of its own.
    sized_for: the codec with the largest output, if several codecs alternate on the same residuals. Buckets are always
        sliced for this codec, since the slicing decides which elements a rank encodes and keeps residuals for.
    """

    def __init__(
        self, group: Any, device: torch.device, hosts: Sequence[Hashable] = (), sized_for: Codec | None = None
    ) -> None:
        self._group, self._device, self._sized_for = group, device, sized_for
        self.rank: int = group.rank()
        self.size: int = group.size()
        self._node_of = hosts or range(self.size)
        self.transport = "shm" if len(set(hosts)) == 1 else "torch"
        self._pool = BufferPool()
        self._slices: dict[Hashable, Slices] = {}

    def on(self, device: torch.device) -> GroupChannel:
        """Returns another channel of this group, with buffers of its own."""
        return GroupChannel(self._group, device, self._node_of)

    def allreduce(
        self,
        x: Any,
        op: str,
        *,
        out: torch.Tensor | None = None,
        wait: bool = True,
        codec: Codec | None = None,
        feedback: Feedback | None = None,
        step: int = 0,
        intra_node: bool = False,
    ) -> Any:
        """Averages a tensor or a list of tensors, like Communicator.allreduce. NumPy arrays also support op="max"."""
        if isinstance(x, np.ndarray):
            numbers = torch.from_numpy(x).to(self._device)
            dist.all_reduce(numbers, _OPS[op], self._group)
            return numbers.cpu().numpy() / self.size if op == "avg" else numbers.cpu().numpy()
        assert op == "avg"
        if codec and codec.needs_matrices:
            options = {"step": step, "intra_node": intra_node, "encoders": encoders_of(self, intra_node=intra_node)}
            return codec.allreduce(self, x, x, feedback, wait, op=op, **options)  # type: ignore[attr-defined]
        result = x if out is None else out.copy_(x)
        if not (codec or wait or isinstance(x, list)):
            return start_as_ddp(result, self._group)
        parts = x if isinstance(x, list) else [result]
        with as_one(parts) as whole:
            if codec:
                self._average_encoded(whole, codec, feedback or Feedback(), step, intra_node=intra_node)
            else:
                start_as_ddp(whole, self._group).wait()
        return result if wait else Done(parts)

    def _average_encoded(
        self, x: torch.Tensor, codec: Codec, feedback: Feedback, step: int, *, intra_node: bool
    ) -> None:
        begin, residual = time.thread_time(), feedback.residual
        if codec.is_sparse:
            self._average_sparse(x, codec, residual, step)
        else:
            widens = residual is not None and residual.itemsize == 2
            slices = self.slices_for(len(x), x, codec, intra_node=intra_node, widens_residual=widens)
            slices.average(codec, x, residual, step, feedback._rule)
        feedback.note(feedback.report | {"encode_seconds": time.thread_time() - begin})

    def slices_for(
        self, count: int, like: torch.Tensor, codec: Codec, *, intra_node: bool, widens_residual: bool
    ) -> Slices:
        """Returns the cached Slices that average `count` elements with a quantizing codec. It does not communicate."""
        key = count, like.dtype, None if self._sized_for else codec, intra_node, widens_residual
        if key not in self._slices:
            hosts, widest = () if intra_node else self._node_of, self._sized_for or codec
            self._slices[key] = Slices(
                self._group, hosts, count, self._pool, widest, like, widens_residual=widens_residual
            )
        return self._slices[key]

    def _average_sparse(self, whole: torch.Tensor, codec: Codec, kept: torch.Tensor | None, step: int) -> None:
        """Averages `whole` in place with a sparse codec, by all-gathering every rank's encoded elements.

        Encoded partial sums would be longer, since ranks may select different elements.

        kept: the error-feedback residual, if any.
        """
        with in_float32(whole) as x, in_float32(kept) as residual:
            most = most_bytes(codec, len(x))
            own = x.new_empty(most + -most % 16, dtype=torch.uint8)
            # Random choices do not depend on the rank, so that all choose the same elements.
            length = len(encode(x, codec, residual=residual, step=step, wire=own))
            every = x.new_empty(self.size, dtype=torch.int64)
            finish(all_gather(every, every.new_tensor([length]), self._group))
            lengths = every.tolist()
            longest = max(lengths) + -max(lengths) % 16  # Kernels want payloads to begin at multiples of that.
            wires = own.new_empty(longest * self.size)
            finish(all_gather(wires, own[:longest], self._group))
            x.zero_()
            for wire, length in zip(wires.split(longest), lengths, strict=True):
                decode(wire[:length], x, add=True)
            x.div_(self.size)
            if residual is not None:  # A NaN or an infinity must affect one step, and not every later one.
                residual.nan_to_num_(0, 0, 0)

    def allgather_object(self, own: Any) -> list[Any]:
        """Returns every rank's object."""
        every: list[Any] = [None] * self.size
        with self._on_own_device():
            dist.all_gather_object(every, own, self._group)
        return every

    def gather_object(self, own: Any, root: int) -> list[Any] | None:
        """Returns every rank's object on the group's rank `root`, and None on the others."""
        every: list[Any] | None = [None] * self.size if self.rank == root else None
        with self._on_own_device():
            dist.gather_object(own, every, dist.get_global_rank(self._group, root), self._group)
        return every

    def free_buffers(self) -> None:
        """Frees the pooled buffers. Later calls allocate as much as they need."""
        self._pool.clear()

    def _on_own_device(self) -> AbstractContextManager[Any]:
        """Returns a context that makes this channel's GPU the current device.

        NCCL sends Python objects from the current device, which is GPU 0 unless the script has selected another.
        """
        return torch.cuda.device(self._device) if self._device.type == "cuda" else nullcontext()

    def _await_devices(self) -> None:
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()


def start_as_ddp(buffer: torch.Tensor, group: Any) -> Any:
    """Starts an uncompressed average whose result equals DDP's own bit for bit."""
    return dist.all_reduce(buffer.mul_(1 / group.size()), group=group, async_op=True)


@contextmanager
def as_one(gradients: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yields the gradients as one flat tensor: a view if they are adjacent, else a copy that is written back."""
    first, counts = gradients[0], [gradient.numel() for gradient in gradients]
    *offsets, count = accumulate(counts, initial=0)
    storage, begin = first.untyped_storage().data_ptr(), int(first.storage_offset())
    places = [(each.untyped_storage().data_ptr(), each.storage_offset() - begin) for each in gradients]
    if places == [(storage, offset) for offset in offsets]:
        yield first.as_strided((count,), (1,))
        return
    flats = [gradient.view(-1) for gradient in gradients]
    whole = torch.cat(flats)
    yield whole
    torch._foreach_copy_(flats, list(whole.split(counts)))
