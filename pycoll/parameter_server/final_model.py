"""Brings the servers' parameters into a rank's model once the workers have finished."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence

import torch

from ..base.device_arrays import lacks_storage
from ..base.logger import log
from ..errors import error_context
from ..optim.buckets import Named
from .cache import Cache
from .client import Client
from .partition import Piece
from .protocol import Reply, Request

_BATCH_ELEMENTS = 1 << 22  # So many are under way at once, and no rank needs room for a second copy of a table.
_POLL_SECONDS = 0.002, 0.25  # These are the first and the longest pause.
_LEAST_WAIT_SECONDS = 5.0
_WAIT_PER_TRAINED = 4  # That is enough for a straggler that takes five times as long.
_QUIET_SECONDS = 1.0  # Workers of equal speed close within this time, which is not worth a warning.


def wait_limit(wait: bool | None, trained_seconds: float) -> float:
    """The seconds for which close(wait) waits for other workers. They may be training until this rank stops them."""
    if wait is None:
        return max(_LEAST_WAIT_SECONDS, _WAIT_PER_TRAINED * trained_seconds)
    return math.inf if wait else 0.0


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

    def pull(self, call: str, timeout: float, limit: float) -> None:
        """Waits up to `limit` seconds for the workers, pulls, and tells the servers that this rank is done."""
        with error_context(f"{call}: rank {self._client.rank}"):
            ends = self._await_end(call, timeout, limit)
            has_missed_updates = any(10 * self._cache.versions.get(s, 0) < 9 * end.version for s, end in ends.items())
            first = ends[self._client.servers[0]]
            # A worker sends its buffers only when it closes, and later parameters would not go with any others.
            keeps_own = first.buffers is None and any(each.is_floating_point() for each in self._buffers or ())
            keeps_own = keeps_own and bool(first.working)
            for batch in () if keeps_own else _batches(self._stale_pieces(call, ends), self._named):
                requests = {piece.server: Request(final=[]) for piece in batch}
                for piece in batch:
                    requests[piece.server].final.append(piece.index)  # type: ignore[union-attr]
                self._cache.show(self._ask(requests))
            self._ask({server: Request(final=[], release=True) for server in self._client.servers})
        if keeps_own:
            log.warning(
                "%s: rank %d keeps the model of its last pull, since workers %s have not closed, and so have not sent "
                "the buffers that go with their updates",
                *(call, self._client.rank, first.working),
            )
        elif (values := first.buffers) is not None:
            for buffer, value in zip(self._buffers or (), values, strict=True):
                buffer.detach().copy_(value)
        elif has_missed_updates and self._client.rank == 0 and any(map(_may_normalize, self._named)):
            log.warning(
                "%s: rank 0 has the final parameters, but no buffers that go with them; if the model has BatchNorm, "
                "pass buffers=model.buffers() on all ranks",
                call,
            )

    def _await_end(self, call: str, timeout: float, limit: float) -> dict[int, Reply]:
        """Without updates it gives up before the servers do, since the workers may be waiting for this rank."""
        who, pause, versions, has_said = f"{call}: rank {self._client.rank}", _POLL_SECONDS[0], None, False
        begin = updated = time.monotonic()
        while True:
            replies = self._ask({server: Request(final=[]) for server in self._client.servers})
            workers = sorted({worker for reply in replies.values() for worker in reply.working})
            if not (workers and limit):
                return replies
            now = time.monotonic()
            if versions != (versions := {server: reply.version for server, reply in replies.items()}):
                updated = now
            if (is_idle := now - updated > timeout / 2) or now - begin > limit:
                log.warning(
                    "%s has waited %.0f s for workers %s, and its model lacks their later updates; %s",
                    *(who, now - begin, workers),
                    "they neither push nor close" if is_idle else "close(wait=True) waits to the end",
                )
                return replies
            if not has_said and now - begin > _QUIET_SECONDS:
                has_said, what = True, f"for workers {workers} to close, to get the final model"
                if math.isinf(limit):
                    log.info("%s waits %s", who, what)
                else:
                    log.warning("%s waits up to %.0f s %s; close(wait=False) does not wait", who, limit, what)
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
