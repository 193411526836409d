"""Compressed means by a process group's own collectives, of whatever backend: they carry payloads, which are bytes.

Payloads are made, and read, where the gradients are: on a GPU nothing but payloads leaves it.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist

from ... import _core
from ...codec import Codec, decode, encode, most_bytes
from ...gradients.compressor import Compressor
from ...gradients.layout import FlatLayout
from ...gradients.store import View
from .buffers import BufferPool, Buffers
from .chunks import Chunks
from .transfers import Steps, all_gather, all_to_all, exchange, finish, run_in_pairs

# A slice has at most so many elements. Shorter ones would take less memory, but each costs the link's latency twice.
_SLICE_ELEMENTS = 4 << 20
_NO_RANK = (1 << 32) - 1  # stream of random numbers for sums, which are no rank's


def start_as_ddp(buffer: torch.Tensor, group: Any) -> Any:
    """Starts to average with the bits that the script has without a hook."""
    return dist.all_reduce(buffer.mul_(1 / group.size()), group=group, async_op=True)


@contextmanager
def as_one(gradients: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Their memory if they lie side by side, as in a bucket. Otherwise it is a copy, which goes back at the end."""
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


class GroupMean:
    """Averages the same gradients again and again, as CompressedMean does, and keeps what encoding leaves out of them.

    It works in their bucket. The gaps of the view's layout have gradients that stay exact: these are taken out, and the
    codec finds zeros in their place. Sparse payloads go to all ranks at once, since sums of them would be longer.

    group: None is the default one. hosts: of each rank. By default each has its own.
    pool: is shared with the other buckets that are averaged on the same stream.
    """

    def __init__(
        self,
        compressor: Compressor,
        view: View,
        group: Any = None,
        hosts: Sequence[Hashable] = (),
        pool: BufferPool | None = None,
    ) -> None:
        compression, layout = compressor.compression, cast("FlatLayout", view.layout)
        assert compression
        self._compression, self._compressor, self.view, self._group = (
            compression,
            compressor,
            view,
            group or dist.group.WORLD,
        )
        self._ranks, self._gaps = self._group.size(), layout.gaps()
        self._slices = Slices(self._group, () if compression.intra_node else hosts, layout.count, pool or BufferPool())

    @torch.no_grad()
    def average(self, gradients: Sequence[torch.Tensor], step: int) -> None:
        """Overwrites the gradients, which fill the layout, with their means. Collective; on the current stream."""
        with as_one(gradients) as whole:
            if not self._gaps:
                self._average_encoded(whole, step)
                return
            gaps = [whole[gap] for gap in self._gaps]
            exact = torch.cat(gaps)
            work = start_as_ddp(exact, self._group)
            torch._foreach_zero_(gaps)
            self._average_encoded(whole, step)
            work.wait()
            torch._foreach_copy_(gaps, list(exact.split([len(gap) for gap in gaps])))
            if (residual := self.view.residual) is not None:  # Some codecs have no code for zero.
                torch._foreach_zero_([residual[gap] for gap in self._gaps])

    def _average_encoded(self, whole: torch.Tensor, step: int) -> None:
        codec = self._compression.codec.at(step)
        if not codec.is_sparse:
            self._slices.average(codec.core, whole, self.view.residual, step, self._compressor.rule_at(step))
            return
        with _in_float32(whole) as x, _in_float32(self.view.residual) as residual:
            self._spread(codec, x, residual, step)
            if residual is not None:  # What is not finite is seen once, and not again in every later step.
                residual.nan_to_num_(0, 0, 0)

    def _spread(self, codec: Codec, x: torch.Tensor, residual: torch.Tensor | None, step: int) -> None:
        """Overwrites `x` with the mean of everybody's payloads."""
        most = most_bytes(codec, len(x))
        own = _bytes(most + -most % 16, x)
        # Random choices are of no rank, so that all choose the same elements.
        length = len(encode(x, codec, residual=residual, step=step, wire=own))
        every = torch.empty(self._ranks, dtype=torch.int64, device=x.device)
        finish(all_gather(every, every.new_tensor([length]), self._group))
        lengths = every.tolist()
        longest = max(lengths) + -max(lengths) % 16  # Kernels want payloads to begin at multiples of that.
        wires = _bytes(longest * self._ranks, x)
        finish(all_gather(wires, own[:longest], self._group))
        x.zero_()
        for wire, length in zip(wires.split(longest), lengths, strict=True):
            decode(wire[:length], x, add=True)
        x.div_(self._ranks)


class Slices:
    """Averages arrays of so many elements with a quantizer. hosts: of each rank, unless each is to encode its own."""

    def __init__(self, group: Any, hosts: Sequence[Hashable], count: int, pool: BufferPool) -> None:
        ranks, self._pool = group.size(), pool
        hosts = hosts if 1 < len(set(hosts)) < ranks else range(ranks)
        # Slices are about equally long, and all but the last consist of whole blocks of any codec.
        length = -(-count // -(-count // _SLICE_ELEMENTS))
        length += -length % (4096 * ranks)
        self._slices = [slice(begin, min(begin + length, count)) for begin in range(0, count, length)]
        counts = {each.stop - each.start for each in self._slices}
        self._shots = {each: _TwoShots(group, hosts, each) for each in counts}

    def average(
        self, core: Any, whole: torch.Tensor, residual: torch.Tensor | None, step: int, rule: tuple[float, float]
    ) -> None:
        """In place. Collective; on the current stream."""

        def steps(part: slice) -> Steps:
            payloads, shots = _core.Payloads(whole), self._shots[part.stop - part.start]
            kept = None if residual is None else residual[part]
            with self._pool.borrow(whole.device) as buffers, _in_float32(kept) as wide:
                x = whole[part]
                if x.dtype != torch.float32 and not payloads.takes_halves(core):
                    x = buffers.take("float32", len(x), torch.float32).copy_(x)
                yield from shots.average(_Encoding(payloads, core, step, part.start, rule), x, wide, buffers)
                if x.dtype != whole.dtype:
                    whole[part].copy_(x)

        run_in_pairs(map(steps, self._slices))


class _Encoding(NamedTuple):
    """How a slice is encoded. begin: the index of its first element in the bucket."""

    payloads: _core.Payloads
    core: Any
    step: int
    begin: int
    rule: tuple[float, float]


class _TwoShots:
    """Each rank owns a chunk of an array, adds up what the others send it, and sends the sum to all.

    Hosts of several ranks add their gradients first, so each byte crosses a link once in each shot. All of it uses the
    one group, since further groups would take memory, and would shift the names of the script's own.
    """

    def __init__(self, group: Any, hosts: Sequence[Hashable], count: int) -> None:
        self._group, self._rank, self._ranks = group, group.rank(), group.size()
        self._has_levels = len(set(hosts)) < self._ranks
        chunks = self._chunks = Chunks(hosts, count)
        self._owners = chunks.of_agents(chunks.neighbours[self._rank])
        self._spans = {rank: chunks.span(owners) for rank, owners in self._owners.items()}
        self._agents = sorted(chunks.agent(self._rank, host) for host in chunks.hosts)

    def average(self, encoding: _Encoding, x: torch.Tensor, residual: torch.Tensor | None, buffers: Buffers) -> Steps:
        payloads, core, step, index, rule = encoding
        rank, chunks, span = self._rank, self._chunks, self._spans[self._rank]
        lengths = {count: payloads.bytes(core, count) for count in set(chunks.counts.values())}
        sizes = {owner: lengths[count] for owner, count in chunks.counts.items()}
        # A host's sum is divided at once, or float16 payloads would overflow where DDP does not. Only a residual with a
        # bound, which every lossy codec has, can then stay in units of a rank's gradient.
        early, late = (self._ranks, 1) if self._has_levels and rule[0] else (1, self._ranks)
        terms = x[span]
        if self._has_levels:
            terms = _wide_like(terms)
            yield from self._sum_in_host(payloads, terms, x, early, buffers)

        sent = {owner: sizes[owner] for owner in self._owners[rank] if owner != rank}
        parts = self._parts(_offsets(sent), span.start)
        outgoing, kept = buffers.take("sent", sum(sent.values())), None if residual is None else residual[span]
        payloads.encode(core, terms, kept, parts, outgoing, step, rank, index + span.start, early, rule)
        received = {agent: sizes[rank] for agent in self._agents if agent != rank}
        incoming = buffers.take("received", sum(received.values()))
        yield from self._send_to_owners(incoming, received, outgoing, sent)

        begin, count, offsets = chunks.begins[rank], chunks.counts[rank], _offsets(received)
        own, kept = terms[begin - span.start :][:count], None if residual is None else residual[begin:][:count]
        # Under a bound, the encoder judges the residual against the sum.
        mean, added = _wide_like(own), None if rule[0] else kept
        payloads.sum(core, mean, own, added, [offsets.get(agent) for agent in self._agents], incoming, late)
        del outgoing, incoming, terms, own

        # The payloads of each agent lie side by side. An all-gather needs them equally long.
        room = {
            o: sizes[o] if self._has_levels else max(sizes.values()) for each in self._owners.values() for o in each
        }
        wires = buffers.take("received", sum(room.values()))
        result = _split(wires, room)[rank] if self._has_levels else buffers.take("sent", room[rank])
        payloads.encode(core, mean, kept, [(0, count, 0)], result, step, _NO_RANK, index + begin, self._ranks, rule)
        del mean
        yield from self._share(wires, room) if self._has_levels else all_gather(wires, result, self._group)
        payloads.decode(core, x, self._parts(_offsets(room), 0), wires)

    def _parts(self, offsets: dict[int, int], first: int) -> list[tuple[int, int, int]]:
        return [(self._chunks.begins[o] - first, self._chunks.counts[o], at) for o, at in offsets.items()]

    def _sum_in_host(
        self, payloads: _core.Payloads, out: torch.Tensor, x: torch.Tensor, divisor: int, buffers: Buffers
    ) -> Steps:
        """Of the chunks whose agent this rank is."""
        spans = {rank: x[span] for rank, span in self._spans.items()}
        own = spans.pop(self._rank)
        terms = {rank: buffers.take(rank, len(own), own.dtype) for rank in spans}
        yield from exchange(terms, spans, self._group)
        payloads.sum_arrays(out, [terms.get(rank, own) for rank in self._spans], divisor)

    def _send_to_owners(
        self, out: torch.Tensor, received: dict[int, int], x: torch.Tensor, sent: dict[int, int]
    ) -> Steps:
        if self._has_levels:
            return exchange(_split(out, received), _split(x, sent), self._group)
        incoming, outgoing = ([each.get(rank, 0) for rank in range(self._ranks)] for each in (received, sent))
        return all_to_all(out, incoming, x, outgoing, self._group)

    def _share(self, wires: torch.Tensor, sizes: dict[int, int]) -> Steps:
        """Every owner's payload goes to its agents, and from these to their neighbours."""
        of_owners = _split(wires, sizes)
        yield from self._swap(of_owners, self._owners[self._rank], self._agents)
        of_agents = _split(wires, {rank: sum(map(sizes.__getitem__, owners)) for rank, owners in self._owners.items()})
        yield from self._swap(of_agents, of_agents, of_agents)

    def _swap(self, parts: dict[int, torch.Tensor], sources: Iterable[int], targets: Iterable[int]) -> Steps:
        """Receives the parts of some ranks, and sends this rank's to some."""
        received = {rank: parts[rank] for rank in sources if rank != self._rank}
        return exchange(received, {rank: parts[self._rank] for rank in targets if rank != self._rank}, self._group)


@contextmanager
def _in_float32(x: torch.Tensor | None) -> Iterator[Any]:
    wide = x if x is None else x.float()
    yield wide
    if x is not None and wide is not None and wide is not x:
        x.copy_(wide)


def _wide_like(x: torch.Tensor) -> torch.Tensor:
    """Room for float32 sums that replace `x`, which is `x` itself if possible."""
    return x if x.dtype == torch.float32 else torch.empty_like(x, dtype=torch.float32)


def _bytes(count: int, like: torch.Tensor) -> torch.Tensor:
    return torch.empty(count, dtype=torch.uint8, device=like.device)


def _offsets(sizes: dict[int, int]) -> dict[int, int]:
    return dict(zip(sizes, accumulate(sizes.values(), initial=0), strict=False))


def _split(x: torch.Tensor, sizes: dict[int, int]) -> dict[int, torch.Tensor]:
    return {rank: x[at : at + sizes[rank]] for rank, at in _offsets(sizes).items()}
