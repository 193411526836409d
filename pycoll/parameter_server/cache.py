"""A worker's copy of the servers' parameters."""

from collections.abc import Sequence

import torch

from ..codec import Codec
from .edits import EditWatch
from .partition import Piece, as_rows, flat
from .protocol import Reply
from .shard import add_difference


class Cache:
    """Decodes the servers' replies in the client's thread, and writes them to the parameters when the worker waits.

    versions: for each server, the version of its shard that the parameters now hold.
    """

    def __init__(self, pieces: Sequence[Piece], parameters: Sequence[torch.Tensor], codec: Codec | None) -> None:
        self.versions: dict[int, int] = {}
        self.watch, self.shapes = EditWatch(parameters), [parameter.shape for parameter in parameters]
        self.pulled_whole: set[int] = set()  # the indices of parameters that were pulled with all their rows
        self._piece_versions: dict[int, int] = {}  # the version of each piece that was pulled whole
        self._pieces, self._parameters = pieces, parameters
        encoded = [piece for piece in pieces if codec is not None and piece.compressed]
        self._decoded_copies = {
            p.index: flat(p.of(parameters[p.parameter])).copy().reshape(p.end - p.begin, -1) for p in encoded
        }

    def is_held(self, piece: Piece) -> bool:
        """Returns whether pulls of `piece` arrive compressed, as differences from a copy that this cache keeps."""
        return piece.index in self._decoded_copies

    def is_exact(self, piece: Piece, version: int) -> bool:
        """Returns whether the worker's copy of `piece` is known to equal the server's exactly at `version`."""
        return version == (0 if self.is_held(piece) else self._piece_versions.get(piece.index, 0))

    def take(self, reply: Reply) -> None:
        """Decodes a server's reply in place, so that the `wire` of each Entry holds float32 parameter values."""
        for i, entry in enumerate(reply.entries):
            if entry.encoded:
                held = self._decoded_copies[entry.piece]
                add_difference(held, entry.rows, entry.wire)
                numbers = held.copy() if entry.rows is None else held[entry.rows]
                reply.entries[i] = type(entry)(entry.piece, entry.rows, numbers)
            elif entry.piece in self._decoded_copies and entry.rows is None:
                self._decoded_copies[entry.piece][:] = entry.wire

    def show(self, replies: dict[int, Reply]) -> None:
        """Writes replies that take() has decoded into the parameters."""
        with torch.no_grad():
            for server, reply in replies.items():
                self.versions[server] = reply.version
                for entry in reply.entries:
                    piece = self._pieces[entry.piece]
                    target = piece.of(self._parameters[piece.parameter].detach())
                    numbers = torch.from_numpy(entry.wire)
                    if entry.rows is None:
                        target.copy_(numbers.view(target.shape))
                        self._piece_versions[piece.index] = reply.version
                        self.pulled_whole.add(piece.parameter)
                    else:
                        rows = torch.from_numpy(entry.rows)
                        table = as_rows(target)
                        table[rows] = numbers.view(len(entry.rows), *table.shape[1:]).to(table.dtype)
        self.watch.note({self._pieces[entry.piece].parameter for reply in replies.values() for entry in reply.entries})
