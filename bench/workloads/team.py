"""A contestant's ranks: forks of this process, which has imported torch but not pycoll. They sleep between requests."""

import gc
import multiprocessing
import os
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from harness.launch import free_port, rank_variables
from harness.processes import FORK

from .rank import TIMEOUT, Rank


class Failure(Exception):
    """A workload cannot be measured."""


class Team:
    """place(rank) runs first in each process, and puts it on its host."""

    def __init__(self, name: str, ranks: int, place: Callable[[int], None]) -> None:
        self._name, self._ranks, self._place = name, ranks, place
        self._pipes: list[Connection] = []
        self._processes: list[multiprocessing.process.BaseProcess] = []
        port = free_port()
        for rank in range(ranks):
            ours, theirs = FORK.Pipe()
            self._pipes.append(ours)
            self._processes.append(FORK.Process(target=self._serve, args=(theirs, rank, port), daemon=True))
            self._processes[-1].start()
            theirs.close()

    def call(self, method: Callable[..., Any], *arguments: object) -> list[Any]:
        """What a method of Rank returns on each rank. Raises Failure."""
        try:
            for pipe in self._pipes:
                pipe.send((method, arguments))
            if not all(pipe.poll(2 * TIMEOUT.total_seconds()) for pipe in self._pipes):
                raise Failure(f"a rank of {self._name} hangs in {method.__name__}()")
            return [pipe.recv() for pipe in self._pipes]
        except EOFError, ConnectionError:
            raise Failure(f"a rank of {self._name} ended in {method.__name__}()") from None

    def close(self) -> None:
        for process in self._processes:
            process.kill()
        for process, pipe in zip(self._processes, self._pipes, strict=True):
            process.join()
            pipe.close()

    def _serve(self, pipe: Connection, rank: int, port: int) -> None:
        gc.freeze()  # A collection would write to every object, and so copy all pages.
        for inherited in self._pipes:  # Otherwise this rank would outlive a parent that is killed.
            inherited.close()
        os.environ.update(rank_variables(rank, self._ranks, port), LOCAL_RANK=str(rank))
        self._place(rank)
        state = Rank(rank, self._ranks)
        while True:
            method, arguments = pipe.recv()
            pipe.send(method(state, *arguments))
