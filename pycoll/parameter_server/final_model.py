"""Loads the servers' parameters into a rank's model once the workers have finished."""

import math
import time
from collections.abc import Iterator, Sequence

import torch

from ..base.device_arrays import lacks_storage
from ..base.logger import log
from ..errors import Timeout, error_context
from ..optim.buckets import Named
from .buffers import Buffers
from .cache import Cache
from .client import Client
from .partition import Piece
from .protocol import Reply, Request

_BATCH_ELEMENTS = 1 << 22  # Pulling this many at a time spares each rank a second copy of a table.
_POLL_SECONDS = 0.002, 0.25  # These are the first and the longest pause.
_LEAST_WAIT_SECONDS = 5.0
_WAIT_PER_TRAINED_SECOND = 4  # That is enough for a straggler that takes five times as long.
_QUIET_SECONDS = 1.0  # Workers of equal speed close within this time, which is not worth a warning.


def wait_limit(wait: bool | None, trained_seconds: float) -> float:
    """Returns the most seconds that close(wait) waits for the other workers to close.

    The default wait is finite, since those workers may keep training until this rank tells them to stop.
    """
    if wait is None:
        return max(_LEAST_WAIT_SECONDS, _WAIT_PER_TRAINED_SECOND * trained_seconds)
    return math.inf if wait else 0.0


class FinalModel:
    """Pulls the final parameters into a rank's model.

    Rank 0 gets all parameters. Another rank gets only those that it has pulled in full before, so it does not get an
    embedding table of which it pulls only selected rows.
    """

    def __init__(
        self,
        client: Client,
        cache: Cache,
        named: Sequence[Named],
        pieces: Sequence[Piece],
        buffers: Buffers,
        *,
        is_worker: bool,
    ) -> None:
        self._client, self._cache, self._named, self._pieces, self._buffers = client, cache, named, pieces, buffers
        self._is_worker = is_worker

    def pull(self, call: str, timeout: float, limit: float) -> Timeout | None:
        """Waits for all workers to close, pulls the final parameters, and tells the servers that this rank is done.

        Returns a Timeout for the caller to raise if it stopped waiting for the workers, else None.

        call: the name of the API call, for messages.
        timeout: the communicator's timeout. The wait ends if no update arrives for half of it.
        limit: the most seconds to wait. With 0 it does not wait, and returns no Timeout.
        """
        with error_context(f"{call}: rank {self._client.rank}"):
            ends, overdue = self._wait_for_workers_to_close(call, timeout, limit)
            first = ends[self._client.servers[0]]
            # A worker sends its buffers only when it closes, and later parameters would not go with any others.
            has_buffers = any(each.is_floating_point() for each in self._buffers.tensors().values())
            keeps_own = has_buffers and first.buffers is None and bool(first.working)
            edited = self._edited_parameters()
            for batch in (
                () if keeps_own else _group_pieces_by_size(self._stale_pieces(call, ends, edited), self._named)
            ):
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
        elif first.buffers is not None and not edited:  # Weights that the script has loaded came with their buffers.
            self._buffers.assign(first.buffers)
        return overdue

    def _wait_for_workers_to_close(
        self, call: str, timeout: float, limit: float
    ) -> tuple[dict[int, Reply], Timeout | None]:
        """Polls the servers until all workers have closed.

        Returns the last replies, and a Timeout if it stopped waiting. If no update arrives, it stops after half of
        `timeout`, before the servers time out, since the workers may be waiting for this rank.
        """
        caller, pause, versions, has_logged = f"{call}: rank {self._client.rank}", _POLL_SECONDS[0], None, False
        begin = updated = time.monotonic()
        while True:
            replies = self._ask({server: Request(final=[]) for server in self._client.servers})
            workers = sorted({worker for reply in replies.values() for worker in reply.working})
            if not (workers and limit):
                return replies, None
            now = time.monotonic()
            if versions != (versions := {server: reply.version for server, reply in replies.items()}):
                updated = now
            if (is_idle := now - updated > timeout / 2) or now - begin > limit:
                return replies, Timeout(
                    f"{caller} has waited {now - begin:.0f} s for workers {workers}, "
                    f"{'which neither push nor close' if is_idle else 'whose later updates its model would lack'}; "
                    "close(wait=True) waits for as long as updates come, and close(wait=False) takes the model as it is"
                )
            if not has_logged and now - begin > _QUIET_SECONDS:
                has_logged, what = True, f"for workers {workers} to close, to get the final model"
                if math.isinf(limit):
                    log.info("%s waits %s", caller, what)
                else:
                    log.warning("%s waits up to %.0f s %s; close(wait=False) does not wait", caller, limit, what)
            time.sleep(pause := min(2 * pause, _POLL_SECONDS[1], timeout / 8))

    def _allocated_parameters(self) -> list[int]:
        return [i for i, (_, parameter) in enumerate(self._named) if _is_allocated(parameter, self._cache.shapes[i])]

    def _edited_parameters(self) -> list[int]:
        """Returns the parameters that the script has changed since its last pull.

        On a rank that only serves, changes precede the training and do not count.
        """
        return list(filter(self._cache.watch.differs, self._allocated_parameters())) if self._is_worker else []

    def _stale_pieces(self, call: str, ends: dict[int, Reply], edited: list[int]) -> list[Piece]:
        cache = self._cache
        stale = [p for p in self._pieces if not (self._is_worker and cache.is_exact(p, ends[p.server].version))]
        wanted = {piece.parameter for piece in stale if self._client.rank == 0 or piece.parameter in cache.pulled_whole}
        wanted.intersection_update(self._allocated_parameters())
        if kept := wanted.intersection(edited):
            log.warning(
                "%s: rank %d keeps '%s' as the script has changed it, instead of the servers' final values",
                *(call, self._client.rank, self._named[min(kept)][0]),
            )
        wanted -= kept
        return [piece for piece in stale if piece.parameter in wanted]

    def _ask(self, requests: dict[int, Request]) -> dict[int, Reply]:
        return self._client.submit(lambda: self._client.ask(requests)).result()


def _group_pieces_by_size(pieces: Sequence[Piece], named: Sequence[Named]) -> Iterator[list[Piece]]:
    batch: list[Piece] = []
    elements = 0
    for piece in pieces:
        batch.append(piece)
        elements += piece.of(named[piece.parameter][1]).numel()
        if elements >= _BATCH_ELEMENTS or piece is pieces[-1]:
            yield batch
            batch, elements = [], 0


def _is_allocated(parameter: torch.Tensor, shape: torch.Size) -> bool:
    """Returns False if the script has freed a parameter's memory, as it may on a rank that only serves."""
    is_expanded = any(stride == 0 and size > 1 for stride, size in zip(parameter.stride(), shape, strict=False))
    return parameter.shape == shape and parameter.is_cpu and not (lacks_storage(parameter) or is_expanded)
