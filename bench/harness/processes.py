"""Child processes that do not outlive their measurement."""

import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.process import BaseProcess

from process_tree import KILL_TIMEOUT
from process_tree import ProcessTree as ProcessTree

FORK = multiprocessing.get_context("fork")


@contextmanager
def forked(count: int, body: Callable[[int], object]) -> Iterator[list[BaseProcess]]:
    """Runs body(rank) in `count` forks of this process, and kills those that still run when the block is left."""
    processes: list[BaseProcess] = []
    try:
        for rank in range(count):
            process = FORK.Process(target=body, args=(rank,))
            process.start()
            processes.append(process)
        yield processes
    finally:
        for process in processes:
            process.kill()
        for process in processes:
            process.join(KILL_TIMEOUT)
