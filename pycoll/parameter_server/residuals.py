"""A worker's error feedback: the compression error of its gradients, which is added to the next ones."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from ..codec import Codec, Identity, encode
from ..runtime.monitor.codec_span import CodecSpan
from ..training.gradients.compression import Compression
from ..training.gradients.store import FeedbackStore
from .partition import Piece
from .protocol import Entry


class Residuals:
    """Encodes gradients, and keeps each piece's compression error by row until those rows are sent again."""

    def __init__(self, codec: Codec | None, stream: int) -> None:
        self._codec, self._stream = codec, stream
        self._store = FeedbackStore(Compression(Identity()))  # Residuals are float32 with every codec.
        self._piece_residuals: dict[int, np.ndarray] = {}  # the store's arrays as NumPy sees them, by piece
        self._store.step = -1

    def step(self) -> None:
        """Advances the step counter that entry() passes to the codec. Called before gradients are encoded."""
        self._store.step += 1

    def state(self, pieces: Sequence[Piece]) -> dict[str, Any]:
        """Returns the state for load(): {"step": the step counter, "residuals": {parameter index: residual array}}."""
        whole: dict[int, np.ndarray] = {}
        for index, kept in self._piece_residuals.items():
            rows = max(piece.end for piece in pieces if piece.parameter == pieces[index].parameter)
            piece = pieces[index]
            array = whole.setdefault(piece.parameter, np.zeros((rows, kept.shape[1]), np.float32))
            array[piece.begin : piece.end] = kept
        return {"step": self._store.step, "residuals": whole}

    def load(self, state: dict[str, Any], pieces: Sequence[Piece]) -> None:
        """Loads the result of state(), also if the parameters are now cut into other pieces."""
        self._store.step = state["step"]
        whole = {parameter: np.asarray(array, np.float32) for parameter, array in state["residuals"].items()}
        self._store.clear()
        self._piece_residuals = {}
        for piece in pieces:
            if piece.parameter in whole and piece.compressed and self._codec is not None:
                saved = whole[piece.parameter][piece.begin : piece.end]
                self._rows_of(piece, saved.shape)[:] = saved

    def entry(self, piece: Piece, values: np.ndarray, rows: np.ndarray | None) -> Entry:
        """Returns a gradient's Entry for a piece, encoded with error feedback if the piece is compressed.

        values: flat float32, of `rows` or of all rows of the piece.
        """
        count = piece.end - piece.begin if rows is None else len(rows)
        if self._codec is None or not piece.compressed or count == 0:
            return Entry(piece.index, rows, values)
        shape = (piece.end - piece.begin, values.size // count)
        with CodecSpan("encode", self._codec):
            kept = self._rows_of(piece, shape)
            residual = kept.reshape(-1) if rows is None else kept[rows].reshape(-1)
            step = self._store.step
            wire = encode(values, self._codec.at(step), residual=residual, step=step, stream=self._stream)
            if rows is not None:
                kept[rows] = residual.reshape(count, -1)
        return Entry(piece.index, rows, wire)

    def _rows_of(self, piece: Piece, shape: tuple[int, ...]) -> np.ndarray:
        if piece.index not in self._piece_residuals:
            self._piece_residuals[piece.index] = (
                self._store.view(_PieceLayout(piece.index, shape)).arrays["residuals"].numpy()
            )
        return self._piece_residuals[piece.index]


class _PieceLayout:
    """The layout of one piece's rows in a FeedbackStore."""

    def __init__(self, index: int, shape: tuple[int, ...]) -> None:
        self.keys, self._shape = [index], shape

    def zeros(self, dtype: torch.dtype) -> torch.Tensor:
        # Unlike torch, NumPy does not touch the pages, so rows of an embedding that are never sent take no memory.
        return torch.from_numpy(np.zeros(self._shape, np.float32)).to(dtype)

    def read(self, array: torch.Tensor, key: int) -> torch.Tensor:
        return array

    def write(self, array: torch.Tensor, key: int, values: torch.Tensor) -> None:
        array.copy_(values)
