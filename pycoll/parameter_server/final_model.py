"""Brings the servers' parameters into a rank's model once the workers have finished."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import torch

from ..device_arrays import lacks_storage
from ..errors import error_context
from ..logger import log
from ..optim.buckets import Named
from .cache import Cache
from .client import Client
from .partition import Piece
from .protocol import Reply, Request

_BATCH_ELEMENTS = 1 << 22  # So many are under way at once, and no rank needs room for a second copy of a table.
_POLL_SECONDS = 0.002, 0.25  # These are the first and the longest pause.


class FinalModel:
    """Rank 0 gets all parameters. Other ranks get those that they have pulled whole before, and so no embedding table.

    buffers: None if the program has not named them.
    """

    def __init__(
        self,
        client: Client,
        cache: Cache,
        named: Sequence[Named],
        pieces: Sequence[Piece],
        buffers: Sequence[torch.Tensor] | None,
    ) -> None:
        self._client, self._cache, self._named, self._pieces, self._buffers = client, cache, named, pieces, buffers

    def pull(self, call: str, timeout: float) -> None:
        """Then tells the servers that this rank needs them no more."""
        with error_context(f"{call}: rank {self._client.rank}"):
            ends = self._await_end(call, timeout)
            has_missed_updates = any(10 * self._cache.versions.get(s, 0) < 9 * end.version for s, end in ends.items())
            for batch in _batches(self._stale_pieces(call, ends), self._named):
                requests = {piece.server: Request(final=[]) for piece in batch}
                for piece in batch:
                    requests[piece.server].final.append(piece.index)  # type: ignore[union-attr]
                self._cache.show(self._ask(requests))
            self._ask({server: Request(final=[], release=True) for server in self._client.servers})
        if (values := ends[self._client.servers[0]].buffers) is not None:
            for buffer, value in zip(self._buffers or (), values, strict=True):
                buffer.detach().copy_(value)
        elif has_missed_updates and self._client.rank == 0 and any(map(_may_normalize, self._named)):
            log.warning(
                "%s: rank 0 has the final parameters, but no buffers that go with them; if the model has BatchNorm, "
                "pass buffers=model.buffers() on all ranks",
                call,
            )

    def _await_end(self, call: str, timeout: float) -> dict[int, Reply]:
        """It waits for as long as updates come. It gives up before the servers do, since workers may wait for it."""
        pause, versions, since = _POLL_SECONDS[0], None, time.monotonic()
        while True:
            replies = self._ask({server: Request(final=[]) for server in self._client.servers})
            if all(reply.is_final for reply in replies.values()):
                return replies
            if versions != (versions := {server: reply.version for server, reply in replies.items()}):
                since = time.monotonic()
            elif time.monotonic() - since > timeout / 2:
                log.warning(
                    "%s: rank %d has waited %g s for workers that neither push nor close, and lacks later updates",
                    *(call, self._client.rank, timeout / 2),
                )
                return replies
            time.sleep(pause := min(2 * pause, _POLL_SECONDS[1], timeout / 8))

    def _stale_pieces(self, call: str, ends: dict[int, Reply]) -> list[Piece]:
        cache = self._cache
        stale = [piece for piece in self._pieces if not cache.is_exact(piece, ends[piece.server].version)]
        wanted = {piece.parameter for piece in stale if self._client.rank == 0 or piece.parameter in cache.pulled_whole}
        wanted = {i for i in wanted if _has_room(self._named[i][1], cache.shapes[i])}
        if edited := sorted(i for i in wanted if cache.watch.differs(i)):
            log.warning(
                "%s: rank %d keeps '%s' as the script has changed it, instead of the servers' final values",
                *(call, self._client.rank, self._named[edited[0]][0]),
            )
        wanted.difference_update(edited)
        return [piece for piece in stale if piece.parameter in wanted]

    def _ask(self, requests: dict[int, Request]) -> dict[int, Reply]:
        return self._client.submit(lambda: self._client.ask(requests)).result()


def _batches(pieces: Sequence[Piece], named: Sequence[Named]) -> Iterator[list[Piece]]:
    batch: list[Piece] = []
    elements = 0
    for piece in pieces:
        batch.append(piece)
        elements += piece.of(named[piece.parameter][1]).numel()
        if elements >= _BATCH_ELEMENTS or piece is pieces[-1]:
            yield batch
            batch, elements = [], 0


def _has_room(parameter: torch.Tensor, shape: torch.Size) -> bool:
    """False if the script has freed its memory, as it may on a rank that only serves."""
    is_expanded = any(stride == 0 and size > 1 for stride, size in zip(parameter.stride(), shape, strict=False))
    return parameter.shape == shape and parameter.is_cpu and not (lacks_storage(parameter) or is_expanded)


def _may_normalize(named: Named) -> bool:
    return named[0].endswith("weight") and named[1].dim() == 1
