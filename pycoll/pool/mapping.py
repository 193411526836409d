"""One call of TaskPool.map, which submits chunks ahead and yields results in input order or in completion order."""

import itertools
import queue
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import Any

from ..base.arguments import wait_limit
from .outcome import Call, Chunk, RetryOn, chunk
from .task import Task, next_batch_size
from .worker import MAX_BATCH_SECONDS


class Mapping:
    """The state of one TaskPool.map: its remaining inputs, and its chunks (groups of calls) in flight.

    put: submits a call to the pool.
    ahead: returns how many chunks may be in flight.
    chunksize: the number of calls per chunk. With 0 it adapts to how long calls take; a slow chunk then returns early,
        and its remaining calls are submitted again.
    """

    def __init__(
        self,
        put: Callable[[Call], Task],
        ahead: Callable[[], int],
        function: Callable[..., Any],
        iterables: tuple[Iterable[Any], ...],
        *,
        retries: int,
        retry_on: RetryOn,
        chunksize: int,
        ordered: bool,
    ) -> None:
        self._put, self._max_in_flight, self._function = put, ahead, function
        self._read_columns = _column_reader(iterables)
        self._chunk_options = retries, retry_on, float("inf") if chunksize else MAX_BATCH_SECONDS
        self._chunksize, self._adapts_chunksize, self._ordered = chunksize or 1, not chunksize, ordered
        self._in_flight: deque[Task] = deque()  # in the inputs' order
        self._completed_futures: queue.SimpleQueue[Future[Chunk]] = queue.SimpleQueue()

    def results(self, deadline: float | None) -> Iterator[Any]:
        """Yields the results, and raises a call's exception in place of its result.

        Raises TimeoutError if a result has not arrived by `deadline`, a value of time.monotonic().
        """
        try:
            while True:
                while len(self._in_flight) < self._max_in_flight() and (columns := self._read_columns(self._chunksize)):
                    self._in_flight.append(self._start(columns))
                if not self._in_flight:
                    return
                task = self._wait_for_next_chunk(deadline)
                done: Chunk = task.future.result()
                if self._adapts_chunksize:
                    self._chunksize = next_batch_size(len(done.results), done.seconds, task.nbytes, self._chunksize)
                columns = task.call[1][1]
                if done.raised is None and len(done.results) < len(columns[0]):
                    self._in_flight.appendleft(self._start([column[len(done.results) :] for column in columns]))
                yield from done.results
                if done.raised is not None:
                    raise done.raised.on(task.rank)
        finally:
            for task in self._in_flight:
                task.future.cancel()

    def _start(self, columns: list[Any]) -> Task:
        task = self._put((chunk, (self._function, columns, *self._chunk_options), {}))
        if not self._ordered:
            task.future.add_done_callback(self._completed_futures.put)
        return task

    def _wait_for_next_chunk(self, deadline: float | None) -> Task:
        """Waits for the next chunk to finish, and removes it from those in flight."""
        left = None if deadline is None else wait_limit(max(deadline - time.monotonic(), 0))
        try:
            if self._ordered:
                self._in_flight[0].future.exception(left)
                return self._in_flight.popleft()
            future = self._completed_futures.get(timeout=left)
        except TimeoutError, queue.Empty:
            raise TimeoutError("TaskPool.map: timed out waiting for a result") from None
        task = next(task for task in self._in_flight if task.future is future)
        self._in_flight.remove(task)
        return task


def _column_reader(iterables: tuple[Iterable[Any], ...]) -> Callable[[int], list[Any]]:
    """Returns a function that reads up to `count` more elements of each iterable, as zip does; [] at the end."""
    if len(iterables) == 1:
        elements = iter(iterables[0])
        return lambda count: [column] if (column := list(itertools.islice(elements, count))) else []
    rows = zip(*iterables, strict=False)
    return lambda count: list(zip(*itertools.islice(rows, count), strict=True))
