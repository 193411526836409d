"""Runs ranks as threads of one process, for experiments and tests without a launcher."""

import sys
import threading
from collections.abc import Callable

from .base.arguments import check_whole, wait_limit
from .comm import Communicator
from .errors import PeerFailed, Timeout
from .runtime.bootstrap.group import make_group
from .runtime.bootstrap.rendezvous import Rendezvous
from .runtime.environment.settings import Settings
from .runtime.monitor.journal import begin_thread


class ThreadRendezvous(Rendezvous):
    """The rendezvous of one of `size` threads, which exchange their values through a shared table."""

    def __init__(self, rank: int, table: list[bytes], barrier: threading.Barrier) -> None:
        self.rank, self.size = rank, len(table)
        self._table, self._barrier = table, barrier

    def allgather(self, mine: bytes) -> list[bytes]:
        self._table[self.rank] = mine
        try:
            self._barrier.wait()
            gathered = list(self._table)
            self._barrier.wait()  # nobody writes before all have read
        except threading.BrokenBarrierError:
            raise Timeout(f"init: rank {self.rank}: not all {self.size} threads arrived before the timeout") from None
        return gathered


def run[T](size: int, function: Callable[[Communicator], T], timeout: float | None = None) -> list[T]:
    """Calls ``function(comm)`` in `size` threads, each a rank with its own communicator.

    The ranks communicate by the same shared-memory code as the ranks of a node. Python runs one thread at a time, but
    the threads run in parallel inside pycoll's calls.

    Args:
        size: at least 1.
        timeout: deadline of every operation in seconds (default: PYCOLL_TIMEOUT, or else 300).

    Returns:
        The return value of each call, in rank order.

    Raises:
        The first exception that `function` raised on any rank. The other ranks' operations then raise PeerFailed, also
        on communicators split from `comm`.
    """
    check_whole("loopback", "size", size, 1)
    settings = Settings.from_environment(timeout, "shm")
    table, barrier = [b""] * size, threading.Barrier(size, timeout=wait_limit(settings.timeout))
    results: list[T | None] = [None] * size
    errors: list[BaseException] = []

    def run_rank(rank: int) -> None:
        begin_thread()
        try:
            # A thread's first operation sets torch's thread pool up, and in a fork it fails if another thread is doing
            # so. This call does it under the GIL.
            getattr(sys.modules.get("torch"), "get_num_threads", int)()
            with Communicator(make_group(ThreadRendezvous(rank, table, barrier), settings)) as comm:
                results[rank] = function(comm)
        except BaseException as error:
            errors.append(error)
            barrier.abort()

    threads = [
        threading.Thread(target=run_rank, args=(rank,), name=f"rank {rank}", daemon=True) for rank in range(size)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise next((error for error in errors if not isinstance(error, (PeerFailed, Timeout))), errors[0])
    return results  # type: ignore[return-value]


__all__ = ["run"]
