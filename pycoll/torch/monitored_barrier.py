"""A barrier that names the ranks that did not come. It goes through torch's store, so the group can be used on after
it failed."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

from ..comm import Communicator
from ..comm.internal import is_gone
from ..errors import Timeout

_LONGEST_PAUSE = 0.05  # seconds between two polls of the store


def monitored_barrier(store: Any, comm: Communicator, timeout: timedelta, wait_all_ranks: bool) -> None:
    """Rank 0 waits for all others, and tells them. Raises Timeout, on rank 0 with the ranks that are missing.

    store: of this one barrier. wait_all_ranks: look for all that are missing, not only the first.
    """
    rank, size = comm.rank, comm.size
    if rank != 0:
        store.set(f"{rank}", "here")
        _hear(store, comm, timeout)
        store.set(f"{rank}/passed", "yes")
        return
    end = time.monotonic() + timeout.total_seconds()
    missing: list[int] = []
    for other in range(1, size):
        left = end - time.monotonic()
        if left <= 0 and not missing:
            raise Timeout(f"[Rank 0]: Rank 0 timed out in monitoredBarrier after {_milliseconds(timeout)} ms")
        if not _came(store, f"{other}", left, comm, other):
            missing.append(other)
            if not wait_all_ranks:
                break
    store.set("verdict", ",".join(map(str, missing)))
    if missing:
        which = f"Rank{'s' if len(missing) > 1 else ''} {', '.join(map(str, missing))}"
        raise Timeout(f"[Rank 0]: {which} failed to pass monitoredBarrier in {_milliseconds(timeout)} ms")
    # The store may end with this process, and the others have yet to read the verdict.
    if all(_came(store, f"{other}/passed", timeout.total_seconds(), comm, other) for other in range(1, size)):
        with suppress(RuntimeError):  # Not every store can delete keys.
            for key in ["verdict", *(f"{other}{end}" for other in range(1, size) for end in ("", "/passed"))]:
                store.delete_key(key)


def _hear(store: Any, comm: Communicator, timeout: timedelta) -> None:
    reached = f"Rank {comm.rank} successfully reached monitoredBarrier, but received errors while waiting for send/recv"
    if not _came(store, "verdict", timeout.total_seconds(), comm, 0):
        raise Timeout(f"{reached} from rank 0. Please check rank 0 logs for faulty rank.")
    if missing := store.get("verdict").decode():
        raise Timeout(f"{reached} from rank 0: ranks {missing} did not come.")


def _milliseconds(timeout: timedelta) -> int:
    return round(timeout.total_seconds() * 1000)


def _came(store: Any, key: str, seconds: float, comm: Communicator, writer: int) -> bool:
    """Whether the key is set in time. The wait ends early if the rank that would set it is gone."""
    begin = time.monotonic()
    try:
        while not store.check([key]):
            waited = time.monotonic() - begin
            if waited > seconds or (waited > _LONGEST_PAUSE and is_gone(comm, writer)):
                return bool(store.check([key]))
            time.sleep(min(waited / 8, _LONGEST_PAUSE))
    except RuntimeError:  # The store has ended with its rank.
        return False
    return True
