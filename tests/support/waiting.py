"""Waits for what another thread or process does, where a sleep would be too short on a busy machine."""

import mmap
import time
from collections.abc import Callable
from pathlib import Path

DEADLINE = 60.0  # seconds after which something counts as hung
NEVER = 3600.0  # a timeout that no test lives to see: what ends an operation that has it is not the clock


def until[T](condition: Callable[[], T]) -> T:
    """The condition's first true value."""
    deadline = time.monotonic() + DEADLINE
    while not (value := condition()):
        assert time.monotonic() < deadline, f"it has not happened within {DEADLINE:g} s"
        time.sleep(0.002)
    return value


def is_stopped(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    except OSError:  # Some tests hide /proc.
        return False


class Flags:
    """One for each rank, shared with the threads and forks that come later. Unlike an Event, a holder may be killed."""

    def __init__(self) -> None:
        self._bytes = mmap.mmap(-1, 64)

    def set(self, rank: int) -> None:
        self._bytes[rank] = 1

    def is_set(self, rank: int) -> bool:
        return bool(self._bytes[rank])

    def wait(self, *ranks: int) -> None:
        until(lambda: all(self._bytes[rank] for rank in ranks))
