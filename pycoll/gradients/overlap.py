"""Lets a GPU encode one bucket while another travels between machines.

A communicator runs one collective at a time, so every second compressed bucket goes to a duplicate, which has its own
thread and stream. Results do not depend on the communicator, since each call names its step and its feedback.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch

from ..comm import Communicator
from .auto_codec import is_networked
from .compression import Compression


class BucketOverlap:
    """Owns that duplicate. continues: ranks may be lost or join, which is followed on one communicator only."""

    def __init__(self, compression: Compression | None, *, continues: bool) -> None:
        # PowerSGD encodes on the caller's stream, which no transfer holds up.
        self._may_open = compression is not None and not compression.codec.needs_matrices and not continues
        self._duplicate: Communicator | None = None

    def open(self, comm: Communicator, gradients: torch.Tensor) -> None:
        """Makes the duplicate once, if these are on a GPU and cross a network. Collective, and then it blocks."""
        if self._may_open and gradients.is_cuda and is_networked(comm):
            self._may_open, self._duplicate = False, comm.dup()
            weakref.finalize(self, self._duplicate.close).atexit = False  # Communicators close by themselves then.

    def communicator(self, comm: Communicator, bucket: int) -> Communicator:
        """The one for the bucket of this number. The first stays on `comm`, where it meets a peer's differing call."""
        if self._duplicate is None or bucket % 2 == 0:
            return comm
        self._duplicate.timeout = comm.timeout  # A script may have changed it.
        return self._duplicate

    def add_stats(self, stats: dict[str, Any]) -> dict[str, Any]:
        """Returns the first communicator's statistics with the duplicate's counts added."""
        counts = self._duplicate.stats() if self._duplicate else {}
        return stats | {name: stats[name] + count for name, count in counts.items()}

    def close(self) -> None:
        """Waits for the duplicate's operations, and leaves its group."""
        if self._duplicate:
            self._duplicate.close()
