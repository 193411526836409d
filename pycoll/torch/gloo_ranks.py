"""Detects ranks that still use Gloo while this rank uses pycoll in its place, and would wait for them in vain."""

import time
from typing import Any

import torch.distributed as dist

from _pycoll_startup.state import gloo_replaced_by

from ..errors import MismatchError

_INTERVAL = 1.0  # Seconds between two polls of the store.


class GlooRanks:
    """Reads the keys under which Gloo publishes its ranks' addresses. store: the one that Gloo would have had."""

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store, self._rank, self._due = store, rank, time.monotonic() + _INTERVAL
        self._watched = [0] if rank else range(1, size)

    def refuse(self) -> None:
        """Raises MismatchError on rank 0 if another rank is on Gloo, and on the other ranks if rank 0 is."""
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + _INTERVAL
        other = next(filter(self._has_address, self._watched), None)
        if other is not None and not self._may_be_stale():
            cause = gloo_replaced_by()
            raise MismatchError(
                f"init_process_group: rank {other} uses Gloo, but {cause} has replaced Gloo on rank {self._rank}; "
                f"use {cause} on all ranks, or on none"
            )

    def _has_address(self, rank: int) -> bool:
        return bool(self._store.check([f"0/{rank}"]))

    def _may_be_stale(self) -> bool:
        """Returns whether the addresses in the store may be left over from an earlier group.

        They may be if it is a file store, which outlives its job, or if it has an address of this rank, which does not
        use Gloo now.
        """
        inner = self._store
        while hasattr(inner, "underlying_store"):
            inner = inner.underlying_store
        return not isinstance(inner, dist.TCPStore) or self._has_address(self._rank)
