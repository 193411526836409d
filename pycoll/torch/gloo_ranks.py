"""Detects peers that still use Gloo while this rank has replaced it with pycoll, since the rendezvous would hang."""

import time
from typing import Any

import torch.distributed as dist

from _pycoll_startup.state import gloo_replaced_by

from ..errors import MismatchError

_INTERVAL = 1.0  # Seconds between two polls of the store.


class GlooRanks:
    """Detects ranks that use Gloo, by the keys under which Gloo publishes their addresses in the store.

    store: the store that torch would have given to Gloo.
    """

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store, self._rank, self._next_poll_time = store, rank, time.monotonic() + _INTERVAL
        self._watched_ranks = [0] if rank else range(1, size)

    def refuse(self) -> None:
        """Raises MismatchError on rank 0 if another rank is on Gloo, and on the other ranks if rank 0 is."""
        if time.monotonic() < self._next_poll_time:
            return
        self._next_poll_time = time.monotonic() + _INTERVAL
        other = next(filter(self._has_address, self._watched_ranks), None)
        if other is not None and not self._may_be_stale():
            cause = gloo_replaced_by()
            raise MismatchError(
                f"init_process_group: rank {other} uses Gloo, but {cause} has replaced Gloo on rank {self._rank}; "
                f"use {cause} on all ranks, or on none"
            )

    def _has_address(self, rank: int) -> bool:
        return bool(self._store.check([f"0/{rank}"]))

    def _may_be_stale(self) -> bool:
        """Returns whether the Gloo addresses in the store may be left over from an earlier group.

        True unless the store is a TCPStore, since a file store outlives its job. Also true if the store has an address
        for this rank, which is not using Gloo now.
        """
        inner = self._store
        while hasattr(inner, "underlying_store"):
            inner = inner.underlying_store
        return not isinstance(inner, dist.TCPStore) or self._has_address(self._rank)
