"""Repacks FSDP2's flat buffers for the codec, and allocates their memory. A buffer has one row of shards per rank."""

import weakref
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...training.gradients.argument import block_of
from ...training.gradients.compression import Compression


@dataclass(frozen=True)
class Span:
    """The position of a parameter's shard in one rank's row of FSDP2's buffer, and in the repacked row that is sent."""

    parameter: Any  # torch's FSDPParam
    dtype: torch.dtype  # The shard's own type. A buffer of mixed types holds bytes.
    columns: slice  # Its columns in FSDP's buffer.
    packed: slice  # Its columns in the array that is sent.


class Packing:
    """Splits the rows of an FSDP2 buffer into a `lossy` float array for the codec, and an uncompressed `exact` array.

    Each encoded shard starts at a block boundary of the codec.

    parameters: the FSDPParams whose shards are in the buffer, in order.
    dtypes: each parameter's dtype.
    dtype: the buffer's dtype.
    exact: parameters that are never encoded, whatever their size.
    """

    def __init__(
        self,
        compression: Compression,
        parameters: Sequence[Any],
        dtypes: Sequence[torch.dtype],
        dtype: torch.dtype,
        exact: Container[Any] = (),
    ) -> None:
        self.lossy: list[Span] = []
        self.exact: list[Span] = []
        self.width = self.lossy_width = self.exact_width = 0
        block = block_of(compression)
        for parameter, own in zip(parameters, dtypes, strict=True):
            count = parameter.padded_sharded_param_size.numel()
            length = count * own.itemsize // dtype.itemsize
            columns, self.width = slice(self.width, self.width + length), self.width + length
            if compression.takes(parameter.sharded_param) and count >= block and parameter not in exact:
                self.lossy.append(Span(parameter, own, columns, slice(self.lossy_width, self.lossy_width + count)))
                self.lossy_width += -(-count // block) * block
            else:
                self.exact.append(Span(parameter, own, columns, slice(self.exact_width, self.exact_width + length)))
                self.exact_width += length

    def pack(self, rows: torch.Tensor, lossy: torch.Tensor, exact: torch.Tensor) -> None:
        """Copies one or several rows of FSDP2's buffer into `lossy` (to be encoded) and `exact` (uncompressed)."""
        for span in self.lossy:
            part = rows[..., span.columns]
            # A copy, since numbers among bytes need not be aligned.
            lossy[..., span.packed] = part if span.dtype == rows.dtype else part.clone().view(span.dtype)
        self.clear_gaps(lossy)
        for span in self.exact:
            exact[..., span.packed] = rows[..., span.columns]

    def unpack(self, rows: torch.Tensor, lossy: torch.Tensor, exact: torch.Tensor) -> None:
        """Copies the arrays `lossy` and `exact` back into the rows of FSDP2's buffer. The inverse of pack()."""
        for span in self.lossy:
            part = lossy[..., span.packed]
            rows[..., span.columns] = part if span.dtype == rows.dtype else part.to(span.dtype).view(rows.dtype)
        for span in self.exact:
            rows[..., span.columns] = exact[..., span.packed]

    def clear_gaps(self, lossy: torch.Tensor) -> None:
        """Zeroes the padding between shards, which would otherwise affect their quantization scales."""
        begins = [span.packed.start for span in self.lossy[1:]] + [self.lossy_width]
        for span, begin in zip(self.lossy, begins, strict=True):
            if span.packed.stop < begin:
                lossy[..., span.packed.stop : begin] = 0


def copied_parameters(parameters: Sequence[Any]) -> set[Any]:
    """Returns the FSDPParams that have copies on other tensor-parallel ranks; none without tensor parallelism.

    These are the parameters that the tensor-parallel plan replicates or does not mention.
    """
    further = {each: each.sharded_param.placements[each.mesh_info.mesh.ndim :] for each in parameters}
    if not any(each.sharded_param.device_mesh.size() > each.mesh_info.mesh.size() for each in parameters):
        return set()
    return {each for each, own in further.items() if not own or not all(hasattr(one, "dim") for one in own)}


class SymmetricBuffers:
    """A pool of host memory that the ranks of a node read in place, for data that is sent without a codec.

    Allocating such memory is collective, but FSDP asks for memory outside its collectives, where ranks must not wait
    for each other. So take() returns a pooled buffer only if one is free and large enough, and ordinary memory
    otherwise. The buffers grow only in reserve(), which is called inside collectives.
    """

    _BUFFER_COUNT = 2  # FSDP holds one while it fills the next.

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._bytes_per_buffer = comm, 0
        self._free_buffers: list[np.ndarray] = []

    def reserve(self, nbytes: int, device: torch.device) -> None:
        """Grows the buffers to at least `nbytes`. Collective."""
        if nbytes > self._bytes_per_buffer and device.type == "cpu":
            self._free_buffers = [self._comm.empty(nbytes, np.uint8) for _ in range(self._BUFFER_COUNT)]
            self._bytes_per_buffer = nbytes

    def take(self, count: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Returns uninitialized memory, which becomes free again when no tensor refers to it."""
        if not self._free_buffers or device.type != "cpu" or not 0 < count * dtype.itemsize <= self._bytes_per_buffer:
            return torch.empty(count, dtype=dtype, device=device)
        buffer = self._free_buffers.pop()
        lent = buffer[: count * dtype.itemsize]  # The tensor's storage keeps this view alive.
        weakref.finalize(lent, self._free_buffers.append, buffer)
        return torch.frombuffer(lent, dtype=dtype)
