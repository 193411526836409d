"""Cuts parameters into pieces, which are the ranges of rows that servers hold."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from ..optim.buckets import Named
from .hash_ring import HashRing


@dataclass(frozen=True)
class Piece:
    """The rows from `begin` to `end` of a parameter's first dimension. A scalar counts as one row."""

    index: int  # among all pieces
    parameter: int  # index of the parameter
    begin: int
    end: int
    server: int
    compressed: bool

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns a view of this piece in a parameter, or in a tensor of its shape. A scalar stays a scalar."""
        return tensor[self.begin : self.end] if tensor.dim() else tensor


def as_rows(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor, with at least one dimension."""
    return tensor.unsqueeze(0) if tensor.dim() == 0 else tensor


def cut(named: Sequence[Named], servers: Sequence[int], piece_bytes: int, compressed: Sequence[bool]) -> list[Piece]:
    """Cuts parameters into ranges of rows, assigns each range to a server, and returns them as Pieces.

    piece_bytes: the maximum size of a piece in float32. A piece has at least one row, even if that is larger.
    compressed: for each parameter, whether codecs apply to it.
    """
    ranges: dict[str, tuple[int, int, int]] = {}
    bytes_of: dict[str, int] = {}
    for i, (name, parameter) in enumerate(named):
        rows = as_rows(parameter).shape[0]
        row_bytes = 4 * max(1, parameter.numel() // max(1, rows))
        step = max(1, piece_bytes // row_bytes)
        for begin in range(0, rows, step):
            end = min(rows, begin + step)
            ranges[f"{name}[{begin}:{end}]"] = (i, begin, end)
            bytes_of[f"{name}[{begin}:{end}]"] = (end - begin) * row_bytes
    placed = HashRing(servers).place(bytes_of)
    return [Piece(n, *ranges[key], placed[key], compressed[ranges[key][0]]) for n, key in enumerate(ranges)]


def flat(tensor: torch.Tensor) -> np.ndarray:
    """Returns a tensor's elements as a flat float32 array, without a copy if the tensor is contiguous float32."""
    return tensor.detach().to(torch.float32).contiguous().numpy().reshape(-1)
