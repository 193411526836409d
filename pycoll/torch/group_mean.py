"""Compressed means by a process group's own collectives, of whatever backend: they carry payloads, which are bytes.

Payloads are made, and read, where the gradients are: on a GPU nothing but payloads leaves it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist

from .. import _core
from ..bootstrap import group as bootstrap
from ..codec import Codec, decode, encode, most_bytes
from ..errors import InvalidArgument, MismatchError
from ..gradients.compression import Compression
from ..gradients.compressor import Compressor
from ..gradients.store import View
from .backend import RoutedGroup
from .group import ProcessGroup
from .group_chunks import Chunks


def has_gpu_backend(group: Any) -> bool:
    """True if a backend other than pycoll, NCCL for example, carries the group's CUDA tensors."""
    if isinstance(group, ProcessGroup):
        return isinstance(group, RoutedGroup) and "cuda" in group.others
    return torch.cuda.is_available() and any(device.type == "cuda" for device in group._device_types)


def agree_by_group(group: Any, compression: Callable[[], Compression]) -> tuple[Compression, list[str]]:
    """What compression() gives, and each rank's host. All raise if one does, or if they differ. Collective."""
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
    dist.all_gather_object(every, (str(how), error, bootstrap.node_key()), group)
    for rank, (theirs, refused, _) in enumerate(every):
        if refused:
            raise InvalidArgument(refused)
        if theirs != every[0][0]:
            raise MismatchError(f"state: codec is {every[0][0]} on rank 0 and {theirs} on rank {rank}")
    assert how is not None
    return how, [host for *_, host in every]


def average(gradients: Sequence[torch.Tensor], group: Any) -> None:
    """Overwrites the gradients with their means, uncompressed and in one all-reduce. Collective."""
    _unpack(gradients, _dense_means(gradients, group))


def _dense_means(gradients: Sequence[torch.Tensor], group: Any) -> list[torch.Tensor]:
    if not gradients:
        return []
    flat = torch.cat([gradient.reshape(-1) for gradient in gradients])
    _finish(dist.all_reduce(flat, group=group, async_op=True))
    return _split(flat.div_(dist.get_world_size(group)), gradients)


def _split(flat: torch.Tensor, gradients: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    parts = flat.split([gradient.numel() for gradient in gradients])
    return [part.view(gradient.shape) for part, gradient in zip(parts, gradients, strict=True)]


def _unpack(gradients: Sequence[torch.Tensor], means: list[torch.Tensor]) -> None:
    if gradients:
        torch._foreach_copy_(list(gradients), means)


def _finish(work: Any) -> None:
    """NCCL runs an asynchronous call on the stream of its other calls, and makes only the current stream wait."""
    work.wait()


_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # by torch's release
_NO_RANK = (1 << 32) - 1  # stream of random numbers for sums, which are no rank's


class GroupMean:
    """Averages the same gradients again and again, as CompressedMean does, and keeps what encoding leaves out of them.

    Two shots for codecs of all elements: each rank owns a chunk, adds up what the others send it, and sends the sum to
    all. Hosts of several ranks add their gradients first, so each byte crosses a link once in each shot. All of it is
    the one group's all-to-all, since further groups would take memory, and would shift the names of the script's own.
    Sparse payloads go to all ranks at once: sums of them would be longer.

    group: None is the default one. hosts: of each rank. By default each has its own.
    """

    def __init__(self, compressor: Compressor, view: View, group: Any = None, hosts: Sequence[object] = ()) -> None:
        how = compressor.how
        assert how
        self._how, self._compressor, self.view, self._group = how, compressor, view, group
        self._rank, self._ranks = dist.get_rank(group), dist.get_world_size(group)
        self._has_levels = 1 < len(set(hosts)) < self._ranks and not how.intra_node
        count = sum(parameter.numel() for parameter in view.layout.keys)
        chunks = self._chunks = Chunks(hosts if self._has_levels else range(self._ranks), count)
        self._owners = chunks.of_agents(chunks.neighbours[self._rank])
        self._spans = {rank: chunks.span(owners) for rank, owners in self._owners.items()}
        self._agents = sorted(chunks.agent(self._rank, host) for host in chunks.hosts)
        self._payloads: _core.Payloads | None = None

    @torch.no_grad()
    def average(self, gradients: list[torch.Tensor], step: int, dense: Sequence[torch.Tensor] = ()) -> None:
        """Overwrites the gradients with their means, and `dense` with exact ones. Collective; on the current stream."""
        exact = _dense_means(dense, self._group)
        flat = torch.cat([gradient.reshape(-1) for gradient in gradients])
        residual = None if self.view.residual is None else self.view.residual.to(torch.float32)
        codec = self._how.codec.at(step)
        if codec.is_sparse:
            flat = self._spread(codec, flat.float(), residual, step)
            if residual is not None:  # What is not finite is seen once, and not again in every later step.
                residual.masked_fill_(~torch.isfinite(residual), 0)
        else:
            flat = self._two_shots(codec.core, flat, residual, step)
        if residual is not None and self.view.residual is not None and residual is not self.view.residual:
            self.view.residual.copy_(residual)
        _unpack([*gradients, *dense], _split(flat, gradients) + exact)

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

    def _two_shots(self, core: Any, flat: torch.Tensor, residual: torch.Tensor | None, step: int) -> torch.Tensor:
        rank, chunks, span = self._rank, self._chunks, self._spans[self._rank]
        payloads = self._payloads = self._payloads or _core.Payloads(flat)
        rule = self._compressor.rule_at(step)
        lengths = {count: payloads.bytes(core, count) for count in set(chunks.counts.values())}
        sizes = {owner: lengths[count] for owner, count in chunks.counts.items()}

        def parts(owners: list[int], first: int = 0) -> list[tuple[int, int, int]]:
            offsets = accumulate((sizes[owner] for owner in owners), initial=0)
            return [(chunks.begins[o] - first, chunks.counts[o], at) for o, at in zip(owners, offsets, strict=False)]

        sums, kept = self._sums_of_host(flat), None if residual is None else residual[span]
        sent = {owner: sizes[owner] for owner in self._owners[rank] if owner != rank}
        wire = self._bytes(sum(sent.values()), flat)
        payloads.encode(core, sums, kept, parts(list(sent), span.start), wire, step, rank, span.start, 1, rule)
        senders = [agent for agent in self._agents if agent != rank]
        wire = self._all_to_all(wire, sent, dict.fromkeys(senders, sizes[rank]))

        begin, count = chunks.begins[rank], chunks.counts[rank]
        own, kept = sums.narrow(0, begin - span.start, count), None if residual is None else residual[begin:][:count]
        offsets = {sender: i * sizes[rank] for i, sender in enumerate(senders)}
        added = None if rule.bound else kept  # Under a bound, the encoder judges it against the sum.
        payloads.sum(core, own, added, [offsets.get(agent) for agent in self._agents], wire, self._ranks)
        longest = max(lengths.values())
        wire = self._bytes(sizes[rank] if self._has_levels else longest, flat)
        payloads.encode(core, own, kept, [(0, count, 0)], wire, step, _NO_RANK, begin, self._ranks, rule)

        if self._has_levels:
            wire, found = self._share(wire, sizes), parts([o for owners in self._owners.values() for o in owners])
        else:
            wire = self._gathered(wire)
            found = [(chunks.begins[owner], chunks.counts[owner], owner * longest) for owner in range(self._ranks)]
        mean = flat if flat.dtype == torch.float32 else torch.empty_like(flat, dtype=torch.float32)
        payloads.decode(core, mean, found, wire)
        return mean

    def _sums_of_host(self, flat: torch.Tensor) -> torch.Tensor:
        """Of the chunks whose agent this rank is, in float32."""
        if not self._has_levels:
            return flat.float()
        counts = {rank: span.stop - span.start for rank, span in self._spans.items()}
        terms = self._all_to_all(flat, counts, dict.fromkeys(counts, counts[self._rank]))
        return terms.view(len(counts), counts[self._rank]).sum(0, dtype=torch.float32)

    def _share(self, wire: torch.Tensor, sizes: dict[int, int]) -> torch.Tensor:
        """Every owner's payload goes to its agents, and from these to their neighbours."""
        wire = self._to_all(wire, self._agents, {owner: sizes[owner] for owner in self._owners[self._rank]})
        lengths = {rank: sum(sizes[owner] for owner in owners) for rank, owners in self._owners.items()}
        return self._to_all(wire, lengths, lengths)

    def _to_all(self, wire: torch.Tensor, ranks: Iterable[int], received: dict[int, int]) -> torch.Tensor:
        sent = dict.fromkeys(ranks, len(wire))
        return self._all_to_all(wire.repeat(len(sent)), sent, received)

    def _all_to_all(self, x: torch.Tensor, sent: dict[int, int], received: dict[int, int]) -> torch.Tensor:
        """The dicts give the numbers of elements for some ranks; the others get and send none."""
        out = x.new_empty(sum(received.values()))
        incoming, outgoing = ([each.get(rank, 0) for rank in range(self._ranks)] for each in (received, sent))
        _finish(dist.all_to_all_single(out, x, incoming, outgoing, self._group, async_op=True))
        return out

    def _gathered(self, wire: torch.Tensor) -> torch.Tensor:
        every = self._bytes(len(wire) * self._ranks, wire)
        _finish(_all_gather(every, wire, self._group, async_op=True))
        return every

    def _gather(self, wire: torch.Tensor, most: int) -> tuple[torch.Tensor, ...]:
        """Everybody's payload, of which the longest has `most` bytes."""
        most = _aligned(most)
        longest = self._bytes(most, wire)
        longest[: wire.numel()] = wire
        return self._gathered(longest).split(most)

    @staticmethod
    def _bytes(count: int, like: torch.Tensor) -> torch.Tensor:
        return torch.empty(count, dtype=torch.uint8, device=like.device)


def _aligned(bytes: int) -> int:
    """Payloads lie one behind the other, and begin where kernels want them to."""
    return -(-bytes // 16) * 16
