"""Parameters cut into pieces, ranges of rows that a server holds."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from ..optim.buckets import Named
from .hash_ring import HashRing


@dataclass(frozen=True)
class Piece:
    """Rows begin to end of the first dimension of a parameter; of a scalar, one row."""

    index: int  # among all pieces
    parameter: int  # index of the parameter
    begin: int
    end: int
    server: int
    compressed: bool

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """This piece of a parameter, or of what has its shape; a view. A scalar stays one."""
        return tensor[self.begin : self.end] if tensor.dim() else tensor


def as_rows(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor, with at least one dimension."""
    return tensor.unsqueeze(0) if tensor.dim() == 0 else tensor


def cut(named: Sequence[Named], servers: Sequence[int], piece_bytes: int, compressed: Sequence[bool]) -> list[Piece]:
    """Pieces of at most piece_bytes bytes of float32 (of one row, where that is longer), each with its server."""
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
    """A tensor's elements as a float32 array; in its memory where that has them so."""
    return tensor.detach().to(torch.float32).contiguous().numpy().reshape(-1)
