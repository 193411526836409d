"""Keeps two compressed buckets under way at once between machines.

A communicator runs one collective at a time, and all ranks must start them in one order. So some go to a duplicate,
which has its own thread and stream: every second bucket of a GPU, which then encodes one while another travels, or all
long factors of a low-rank codec, which each rank then starts whenever it has the short ones. Results do not depend on
the communicator, since each call names its step and its feedback.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from ...comm import Communicator
from .auto.auto_codec import is_networked
from .compression import Compression


class BucketOverlap:
    """Owns that duplicate. continues: ranks may be lost or join, which is followed on one communicator only."""

    def __init__(self, compression: Compression | None, *, continues: bool) -> None:
        self._is_low_rank = compression is not None and compression.codec.has_encoded_factors
        # PowerSGD with float32 factors encodes on the caller's stream, which no transfer holds up.
        gains = self._is_low_rank or (compression is not None and not compression.codec.needs_matrices)
        self._may_open = gains and not continues
        self._duplicate: Communicator | None = None
        self.unfinished: list[Any] = []  # These are the LowRankWorks, in the order of their starts.

    def open(self, comm: Communicator, gradients: torch.Tensor) -> None:
        """Makes the duplicate once, if these gradients gain by it. Collective, and then it blocks."""
        if self._may_open and (gradients.is_cuda or self._is_low_rank) and is_networked(comm):
            self._may_open, self._duplicate = False, comm.dup()
            weakref.finalize(self, self._duplicate.close).atexit = False  # Communicators close by themselves then.

    def communicator(self, comm: Communicator, bucket: int) -> Communicator:
        """The one for the bucket of this number. The first stays on `comm`, where it meets a peer's differing call."""
        if self._duplicate is None or bucket % 2 == 0:
            return comm
        self._duplicate.timeout = comm.timeout  # A script may have changed it.
        return self._duplicate

    def send_ready(self) -> None:
        """Starts the long factors whose short ones have come.

        It never waits, since another rank may start a bucket only in step(), after a collective of the script's own.
        """
        for work in self.unfinished if self._duplicate else ():
            if not work.has_short():
                break
            work.send_long(self._duplicate)

    def finish(self) -> None:
        """Ends all low-rank buckets. The first are multiplied out while the last travel."""
        works, self.unfinished = self.unfinished, []
        for work in works:
            work.send_long(self._duplicate)
        for work in works:
            work.finish()

    def add_stats(self, stats: dict[str, Any]) -> dict[str, Any]:
        """Returns the first communicator's statistics with the duplicate's counts added."""
        counts = self._duplicate.stats() if self._duplicate else {}
        return stats | {name: stats[name] + count for name, count in counts.items()}

    def close(self) -> None:
        """Waits for the duplicate's operations, and leaves its group."""
        if self._duplicate:
            self._duplicate.close()


@contextmanager
def on_stream(stream: Any) -> Iterator[None]:
    """torch reuses memory in the order of the stream that allocated it, so all work stays on the first stream."""
    if stream is None:
        yield
        return
    current = torch.cuda.current_stream(stream.device)
    stream.wait_stream(current)
    with torch.cuda.stream(stream):
        yield
    current.wait_stream(stream)
