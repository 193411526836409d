"""Averages a bucket with a quantizing codec through a torch process group, in slices that bound the buffer memory.

One slice is encoded while another is sent. A slice takes two collectives; one with the Elias codec on two ranks; or
four with several GPUs per machine. Sums are divided before they are rounded, so float16 overflows no sooner than in
plain DDP.
"""

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate, pairwise, starmap
from typing import Any

import torch

from ... import _core
from ...codec import Codec, most_bytes
from ...training.gradients.layout import FlatLayout, PartialLayout
from .buffers import BufferPool, Buffers
from .one_shot import average_pair, takes_one_shot
from .transfers import Steps, run_in_pairs
from .two_shots import Encoding, TwoShots

# Each slice costs the host a dozen calls, and the link's latency twice. So slices are as long as these limits allow.
_BUFFER_BYTES, _SLICE_ELEMENTS = 60_000_000, 64 << 20


class Slices:
    """Averages arrays of `count` elements with a quantizing codec, slice by slice.

    hosts: each rank's host, if a host's ranks sum their gradients before encoding; empty if each encodes its own.
    codec: the codec whose encoded size determines the slices' length.
    like: a tensor with the arrays' dtype and device.
    widens_residual: the residual has 16 bits per element, and so needs a float32 copy during encoding.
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
        ranks, self._group, self._pool = group.size(), group, pool
        self.has_levels = 1 < len(set(hosts)) < ranks
        hosts = hosts if self.has_levels else range(ranks)
        most = min(int(_BUFFER_BYTES / _buffer_bytes_per_element(hosts, codec, like, widens_residual)), _SLICE_ELEMENTS)
        # Slices are about equally long, and all but the last consist of whole blocks of any codec.
        length = -(-count // -(-count // most))
        length += -length % (4096 * ranks)
        parts = [slice(begin, min(begin + length, count)) for begin in range(0, count, length)]
        shots = {each: TwoShots(group, hosts, each) for each in {part.stop - part.start for part in parts}}
        self._slices = [(part, shots[part.stop - part.start]) for part in parts]
        #: The elements of each slice that this rank encodes.
        self.spans = [slice(part.start + own.span.start, part.start + own.span.stop) for part, own in self._slices]
        ends = list(accumulate((span.stop - span.start for span in self.spans), initial=0))
        # The spans' positions in a residual that holds only them.
        self._packed_spans = list(starmap(slice, pairwise(ends)))

    def average(
        self, codec: Codec, whole: torch.Tensor, residual: torch.Tensor | None, step: int, rule: tuple[float, float]
    ) -> None:
        """Averages `whole` in place, on the current stream. Collective.

        residual: the error-feedback residual. It covers either all of `whole`, or only `self.spans`, concatenated.
        """
        payloads, scratch = _core.Payloads(whole), self._pool.shared(whole.device)
        widens = whole.dtype != torch.float32 and not payloads.takes_halves(codec.core)

        def steps(part: slice, shots: TwoShots, place: slice) -> Steps:
            kept = None if residual is None else residual[place]
            with self._pool.borrow(whole.device) as buffers, in_float32(kept) as wide:
                x = whole[part]
                if widens:
                    x = buffers.take("float32", len(x), torch.float32).copy_(x)
                encoding = Encoding(payloads, codec.core, step, part.start, rule)
                if takes_one_shot(codec, self._group.size()):
                    yield from average_pair(self._group, encoding, x, wide, buffers)
                else:
                    yield from shots.average(encoding, x, wide, buffers, scratch)
                if widens:
                    whole[part].copy_(x)

        places = self.spans if residual is None or len(residual) == len(whole) else self._packed_spans
        run_in_pairs(steps(*each, place) for each, place in zip(self._slices, places, strict=True))

    def collect(self, residual: torch.Tensor, layout: FlatLayout, earlier: Mapping[Any, torch.Tensor]) -> None:
        """Fills `residual`, which covers `self.spans`, with the earlier residuals summed over this host. Collective.

        earlier: this rank's earlier residuals, by parameter. They may cover other elements than `self.spans`, if they
            come from other buckets or from another job.
        """
        payloads, buffers = _core.Payloads(residual), Buffers(residual.device)  # The pool is another stream's.
        for (part, shots), place in zip(self._slices, self._packed_spans, strict=True):
            own, in_slice = buffers.take("own", part.stop - part.start, torch.float32), PartialLayout(layout, [part])
            own.zero_()
            for parameter, values in earlier.items():
                in_slice.write(own, parameter, values)
            with in_float32(residual[place]) as sums:
                shots.sum_in_host(payloads, sums, own, 1, buffers)


def _buffer_bytes_per_element(
    hosts: Sequence[Hashable], codec: Codec, like: torch.Tensor, widens_residual: bool
) -> float:
    """Returns how many bytes of buffers are needed per element of a slice's length, with two slices in flight."""
    payload, is_half = most_bytes(codec, 1 << 20) / (1 << 20), like.itemsize == 2
    widens = is_half and not _core.Payloads(like).takes_halves(codec.core)
    sizes = Counter(hosts).values()
    share = 1 / min(sizes)
    each = 4 * widens + 4 * share * widens_residual
    if takes_one_shot(codec, len(hosts)):
        return 2 * (each + 2 * payload) + 4 * is_half
    if max(sizes) == 1:
        return 2 * (each + payload * (2 - 1 / len(hosts))) + 4 * is_half / len(hosts)
    return 2 * (each + payload + share * (payload + 4 * is_half)) + max(4 if widens else like.itemsize, payload)


@contextmanager
def in_float32(x: torch.Tensor | None) -> Iterator[Any]:
    """Yields the tensor itself if it is float32, and otherwise a float32 copy that is written back."""
    wide = x if x is None else x.float()
    yield wide
    if x is not None and wide is not None and wide is not x:
        x.copy_(wide)
