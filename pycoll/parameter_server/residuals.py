"""What encoding leaves out of gradients, kept for the next ones."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ..codec import Codec, encode
from ..trace.codec_span import CodecSpan
from .partition import Piece
from .protocol import Entry


class Residuals:
    """What encoding left out of each piece, by row, until these rows are sent again."""

    def __init__(self, codec: Codec | None, stream: int) -> None:
        self._codec, self._stream = codec, stream
        self._kept: dict[int, np.ndarray] = {}
        self._step = -1

    def step(self) -> None:
        """The next entries belong to another step."""
        self._step += 1

    def state(self, pieces: Sequence[Piece]) -> dict[str, Any]:
        """For load(): `step`, and of each parameter of which something was left out, by its index, rows of it."""
        whole: dict[int, np.ndarray] = {}
        for index, kept in self._kept.items():
            rows = max(piece.end for piece in pieces if piece.parameter == pieces[index].parameter)
            piece = pieces[index]
            array = whole.setdefault(piece.parameter, np.zeros((rows, kept.shape[1]), np.float32))
            array[piece.begin : piece.end] = kept
        return {"step": self._step, "residuals": whole}

    def load(self, state: dict[str, Any], pieces: Sequence[Piece]) -> None:
        """Takes what state() gave, also where parameters are cut otherwise now."""
        self._step = state["step"]
        whole = {parameter: np.asarray(array, np.float32) for parameter, array in state["residuals"].items()}
        self._kept = {
            piece.index: whole[piece.parameter][piece.begin : piece.end].copy()
            for piece in pieces
            if piece.parameter in whole and piece.compressed and self._codec is not None
        }

    def entry(self, piece: Piece, values: np.ndarray, rows: np.ndarray | None) -> Entry:
        """values: float32, flat, of `rows` or all rows of the piece."""
        count = piece.end - piece.begin if rows is None else len(rows)
        if self._codec is None or not piece.compressed or count == 0:
            return Entry(piece.index, rows, values)
        shape = (piece.end - piece.begin, values.size // count)
        with CodecSpan("encode", self._codec):
            kept = self._kept.setdefault(piece.index, np.zeros(shape, np.float32))
            residual = kept.reshape(-1) if rows is None else kept[rows].reshape(-1)
            wire = encode(values, self._codec.at(self._step), residual=residual, step=self._step, stream=self._stream)
            if rows is not None:
                kept[rows] = residual.reshape(count, -1)
        return Entry(piece.index, rows, wire)
