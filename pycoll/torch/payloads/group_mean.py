"""Compressed means by a process group's own collectives, of whatever backend: they carry payloads, which are bytes.

Payloads are made, and read, where the gradients are: on a GPU nothing but payloads leaves it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any, cast

import torch
import torch.distributed as dist

from ... import _core
from ...codec import Codec, Int8, decode, encode, most_bytes
from ...training.gradients.layout import FlatLayout, PartialLayout, RowMajorLayout
from ...training.gradients.reducer import Reducer
from ...training.gradients.store import View
from .buffers import BufferPool, Buffers
from .transfers import Steps, all_gather, finish, run_in_pairs
from .two_shots import Encoding, TwoShots

# Each slice costs the host a dozen calls, and the link's latency twice. So slices are as long as these limits allow.
_BUFFER_BYTES, _SLICE_ELEMENTS = 60_000_000, 64 << 20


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
    slices: those for which the view's layout was made. Without them, it is a FlatLayout.
    """

    def __init__(
        self,
        reducer: Reducer,
        view: View,
        group: Any = None,
        hosts: Sequence[Hashable] = (),
        pool: BufferPool | None = None,
        slices: Slices | None = None,
    ) -> None:
        compression, layout = reducer.compression, cast("FlatLayout | PartialLayout", view.layout)
        assert compression
        self._compression, self._reducer, self.view, self._group = (
            compression,
            reducer,
            view,
            group or dist.group.WORLD,
        )
        whole = layout.whole if isinstance(layout, PartialLayout) else layout
        self._ranks, self._gaps, self._gaps_of_residual = self._group.size(), whole.gaps(), layout.gaps()
        self._slices = slices or _slices_for(reducer, whole, self._group, hosts, pool or BufferPool())

    @classmethod
    def of_bucket(
        cls, reducer: Reducer, parameters: list[torch.Tensor], group: Any, hosts: Sequence[str], pool: BufferPool
    ) -> GroupMean:
        """Makes the view too, whose residual has only the elements that this rank encodes. Collective."""
        assert reducer.compression
        store, whole = reducer.store, RowMajorLayout.among(parameters, reducer.takes)
        slices = _slices_for(reducer, whole, group, hosts, pool)
        if reducer.compression.codec.is_sparse or not slices.has_levels:
            return cls(reducer, store.view(whole), group, slices=slices)
        earlier = store.take_residuals(whole.keys)
        view = store.view(PartialLayout(whole, slices.spans))
        if view.residual is not None:
            slices.collect(view.residual, whole, earlier)
        return cls(reducer, view, group, slices=slices)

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
            residual = self.view.residual
            if residual is not None and self._gaps_of_residual:  # Some codecs have no code for zero.
                torch._foreach_zero_([residual[gap] for gap in self._gaps_of_residual])

    def _average_encoded(self, whole: torch.Tensor, step: int) -> None:
        codec = self._compression.codec.at(step)
        if not codec.is_sparse:
            self._slices.average(codec.core, whole, self.view.residual, step, self._reducer.rule_at(step))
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


def _slices_for(
    reducer: Reducer, layout: FlatLayout, group: Any, hosts: Sequence[Hashable], pool: BufferPool
) -> Slices:
    """They decide which elements a rank encodes, so they stay when "auto" changes its codec. Int8 is its widest."""
    how = reducer.compression
    assert how
    codec, like = Int8() if reducer.auto else how.codec.at(0), next(iter(layout.keys)).new_empty(1).detach()
    hosts = () if how.intra_node else hosts
    return Slices(group, hosts, layout.count, pool, codec, like, widens_residual=how.residual == "bf16")


class Slices:
    """Averages arrays of so many elements with a quantizer. hosts: of each rank, unless each is to encode its own.

    codec: the one whose payloads the slices are sized for. like: has the arrays' type and device.
    """

    def __init__(
        self,
        group: Any,
        hosts: Sequence[Hashable],
        count: int,
        pool: BufferPool,
        codec: Codec,
        like: torch.Tensor,
        *,
        widens_residual: bool,
    ) -> None:
        ranks, self._pool = group.size(), pool
        self.has_levels = 1 < len(set(hosts)) < ranks
        hosts = hosts if self.has_levels else range(ranks)
        most = min(int(_BUFFER_BYTES / _buffer_bytes(hosts, codec, like, widens_residual)), _SLICE_ELEMENTS)
        # Slices are about equally long, and all but the last consist of whole blocks of any codec.
        length = -(-count // -(-count // most))
        length += -length % (4096 * ranks)
        parts = [slice(begin, min(begin + length, count)) for begin in range(0, count, length)]
        shots = {each: TwoShots(group, hosts, each) for each in {part.stop - part.start for part in parts}}
        self._slices = [(part, shots[part.stop - part.start]) for part in parts]
        #: The elements of each slice that this rank encodes.
        self.spans = [slice(part.start + own.span.start, part.start + own.span.stop) for part, own in self._slices]
        ends = list(accumulate((span.stop - span.start for span in self.spans), initial=0))
        self._packed = list(map(slice, ends, ends[1:]))  # This is where they lie in a residual that has no others.

    def average(
        self, core: Any, whole: torch.Tensor, residual: torch.Tensor | None, step: int, rule: tuple[float, float]
    ) -> None:
        """In place. Collective; on the current stream. residual: as long as `whole`, or only as `spans` together."""
        payloads, scratch = _core.Payloads(whole), self._pool.shared(whole.device)
        widens = whole.dtype != torch.float32 and not payloads.takes_halves(core)

        def steps(part: slice, shots: TwoShots, place: slice) -> Steps:
            kept = None if residual is None else residual[place]
            with self._pool.borrow(whole.device) as buffers, _in_float32(kept) as wide:
                x = whole[part]
                if widens:
                    x = buffers.take("float32", len(x), torch.float32).copy_(x)
                yield from shots.average(Encoding(payloads, core, step, part.start, rule), x, wide, buffers, scratch)
                if widens:
                    whole[part].copy_(x)

        places = self.spans if residual is None or len(residual) == len(whole) else self._packed
        run_in_pairs(steps(*each, place) for each, place in zip(self._slices, places, strict=True))

    def collect(self, residual: torch.Tensor, layout: FlatLayout, earlier: Mapping[Any, torch.Tensor]) -> None:
        """Fills a residual of `spans` with the sum of what this host's ranks have kept before. Collective.

        earlier: by parameter. Other buckets, or another job, may have given this rank other elements to encode.
        """
        payloads, buffers = _core.Payloads(residual), Buffers(residual.device)  # The pool is another stream's.
        for (part, shots), place in zip(self._slices, self._packed, strict=True):
            own, in_slice = buffers.take("own", part.stop - part.start, torch.float32), PartialLayout(layout, [part])
            own.zero_()
            for parameter, values in earlier.items():
                in_slice.write(own, parameter, values)
            with _in_float32(residual[place]) as sums:
                shots.sum_in_host(payloads, sums, own, 1, buffers)


def _buffer_bytes(hosts: Sequence[Hashable], codec: Codec, like: torch.Tensor, widens_residual: bool) -> float:
    """The memory that two slices under way take for each element of one."""
    if codec.is_sparse:  # It takes no slices.
        return 1
    payload, is_half = most_bytes(codec, 1 << 20) / (1 << 20), like.itemsize == 2
    widens = is_half and not _core.Payloads(like).takes_halves(codec.core)
    sizes = Counter(hosts).values()
    share = 1 / min(sizes)
    each = 4 * widens + 4 * share * widens_residual
    if max(sizes) == 1:
        return 2 * (each + payload * (2 - 1 / len(hosts))) + 4 * is_half / len(hosts)
    return 2 * (each + payload + share * (payload + 4 * is_half)) + max(4 if widens else like.itemsize, payload)


@contextmanager
def _in_float32(x: torch.Tensor | None) -> Iterator[Any]:
    wide = x if x is None else x.float()
    yield wide
    if x is not None and wide is not None and wide is not x:
        x.copy_(wide)


def _bytes(count: int, like: torch.Tensor) -> torch.Tensor:
    return torch.empty(count, dtype=torch.uint8, device=like.device)
