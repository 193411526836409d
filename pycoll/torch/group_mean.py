"""Compressed means by a process group's own collectives, of whatever backend: they carry payloads, which are bytes.

Payloads are made, and read, where the gradients are: on a GPU nothing but payloads leaves it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ..codec import Codec, decode, encode, most_bytes
from ..errors import InvalidArgument, MismatchError
from ..optim.compression import Compression
from ..optim.feedback.store import View
from .backend import RoutedGroup
from .group import ProcessGroup


def has_gpu_backend(group: Any) -> bool:
    """True if a backend other than pycoll, NCCL for example, carries the group's CUDA tensors."""
    if isinstance(group, ProcessGroup):
        return isinstance(group, RoutedGroup) and "cuda" in group.others
    return torch.cuda.is_available() and any(device.type == "cuda" for device in group._device_types)


def agree_by_group(group: Any, compression: Callable[[], Compression]) -> Compression:
    """What compression() gives, if it is the same on all ranks; else, and where one raises, all raise. Collective."""
    how, error = None, ""
    try:
        how = compression()
        if not how.codec.encodes_alone:
            raise InvalidArgument(
                f"state: codec is {how.codec!r}, but a process group of another backend needs a codec that "
                "encodes an array by itself"
            )
    except InvalidArgument as refusal:
        error = str(refusal)
    every: list[Any] = [None] * dist.get_world_size(group)
    dist.all_gather_object(every, (str(how), error), group)
    for rank, (theirs, refused) in enumerate(every):
        if refused:
            raise InvalidArgument(refused)
        if theirs != every[0][0]:
            raise MismatchError(f"state: codec is {every[0][0]} on rank 0 and {theirs} on rank {rank}")
    assert how is not None
    return how


def average(gradients: list[torch.Tensor], group: Any) -> None:
    """Overwrites the gradients with their means, uncompressed. Collective."""
    works = [dist.all_reduce(gradient, group=group, async_op=True) for gradient in gradients]
    for gradient, work in zip(gradients, works, strict=True):
        work.wait()
        gradient.div_(dist.get_world_size(group))


_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # by torch's release
_NO_RANK = (1 << 32) - 1  # stream of random numbers for sums, which are no rank's


class GroupMean:
    """Averages the same gradients again and again, as CompressedMean does, and keeps what encoding leaves out of them.

    Two shots for codecs of all elements: each rank owns a chunk, adds up what the others send it, and sends the sum to
    all. Sparse payloads go to all ranks at once: sums of them would be longer. group: None is the default one.
    """

    def __init__(self, how: Compression, view: View, group: Any = None) -> None:
        self._how, self.view, self._group = how, view, group
        self._rank, self._ranks = dist.get_rank(group), dist.get_world_size(group)
        count = sum(parameter.numel() for parameter in view.layout.keys)
        base, more = divmod(count, self._ranks)
        self._counts = [base + (rank < more) for rank in range(self._ranks)]

    @torch.no_grad()
    def average(self, gradients: list[torch.Tensor], step: int) -> None:
        """Overwrites the gradients with their means. Collective; on the current stream."""
        flat = torch.cat([gradient.reshape(-1).to(torch.float32) for gradient in gradients])
        residual = None if self.view.residual is None else self.view.residual.to(torch.float32)
        codec = self._how.codec.at(step)
        if codec.is_sparse:
            flat = self._spread(codec, flat, residual, step)
        else:
            self._two_shots(codec, flat, residual, step)
        if self.view.residual is not None and residual is not None:
            # What is not a number, or infinite, is seen once, and not again in every later step.
            self.view.residual.copy_(residual.masked_fill_(~torch.isfinite(residual), 0))
        for gradient, mean in zip(gradients, flat.split([g.numel() for g in gradients]), strict=True):
            gradient.copy_(mean.view(gradient.shape))

    def _spread(self, codec: Codec, flat: torch.Tensor, residual: torch.Tensor | None, step: int) -> torch.Tensor:
        """The mean of everybody's payloads."""
        # Random choices are of no rank, so that all choose the same elements.
        wire = encode(
            flat, codec, residual=residual, step=step, wire=self._bytes(most_bytes(codec, flat.numel()), flat)
        )
        every = torch.empty(self._ranks, dtype=torch.int64, device=flat.device)
        _all_gather(every, every.new_tensor([wire.numel()]), self._group)
        lengths = every.tolist()
        total = torch.zeros_like(flat)
        for payload, length in zip(self._gather(wire, max(lengths)), lengths, strict=True):
            decode(payload[:length], total, add=True)
        return total.div_(self._ranks)

    def _two_shots(self, codec: Codec, flat: torch.Tensor, residual: torch.Tensor | None, step: int) -> None:
        chunks = flat.split(self._counts)
        kept = [None] * self._ranks if residual is None else list(residual.split(self._counts))
        begins = [sum(self._counts[:rank]) for rank in range(self._ranks)]
        sizes = [_aligned(most_bytes(codec, count)) if count else 0 for count in self._counts]
        sent = [0 if rank == self._rank else size for rank, size in enumerate(sizes)]
        received = [0 if rank == self._rank else sizes[self._rank] for rank in range(self._ranks)]
        outgoing, incoming = self._bytes(sum(sent), flat), self._bytes(sum(received), flat)
        for rank, wire in enumerate(outgoing.split(sent)):
            if wire.numel():
                moment = {"step": step, "stream": self._rank, "index": begins[rank]}
                encode(chunks[rank], codec, residual=kept[rank], wire=wire, **moment)
        dist.all_to_all_single(incoming, outgoing, received, sent, self._group)

        mine, own = kept[self._rank], chunks[self._rank]
        if own.numel():
            total = torch.zeros_like(own)
            for rank, wire in enumerate(incoming.split(received)):
                if rank != self._rank:
                    decode(wire, total, add=True)
                else:
                    total += own if mine is None else mine.add_(own)
            total.div_(self._ranks)
            if mine is not None:
                mine.zero_()
            moment = {"step": step, "stream": _NO_RANK, "index": begins[self._rank]}
            result = encode(total, codec, residual=mine, wire=self._bytes(sizes[self._rank], flat), **moment)
            if mine is not None:
                mine.mul_(self._ranks)  # in units of a contribution to the sum
        else:
            result = self._bytes(0, flat)
        for chunk, size, payload in zip(chunks, sizes, self._gather(result, max(sizes)), strict=True):
            if size:
                decode(payload[:size], chunk)

    def _gather(self, wire: torch.Tensor, most: int) -> tuple[torch.Tensor, ...]:
        """Everybody's payload, of which the longest has `most` bytes."""
        most = _aligned(most)
        longest = self._bytes(most, wire)
        longest[: wire.numel()] = wire
        every = self._bytes(most * self._ranks, wire)
        _all_gather(every, longest, self._group)
        return every.split(most)

    @staticmethod
    def _bytes(count: int, like: torch.Tensor) -> torch.Tensor:
        return torch.empty(count, dtype=torch.uint8, device=like.device)


def _aligned(bytes: int) -> int:
    """Payloads lie one behind the other, and begin where kernels want them to."""
    return -(-bytes // 16) * 16
