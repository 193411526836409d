"""Master and workers: a concurrent.futures.Executor whose workers are the other ranks."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future
from typing import Any

from ..base.arguments import check_number, check_whole
from ..base.threads import start_thread
from ..comm import Communicator, init
from ..errors import InvalidArgument
from ..runtime.messages.agreement import agreement
from .mapping import Mapping
from .outcome import Call, attempt
from .remote import RemoteWorker
from .silence_watch import watch_silences
from .task import Task
from .task_queue import TaskQueue
from .worker import Worker


class TaskPool(Executor):
    """Calls functions on the other ranks. Construction is collective; rank 0 is the master, the rest are workers.

    ::

        with pycoll.TaskPool() as pool:
            if pool:  # rank 0; the others come here when all is done, with None
                total = sum(pool.map(simulate, range(100_000)))

    An idle worker gets a batch of about two milliseconds of tasks, and the next batch before it has answered; tasks not
    started within 25 ms are handed back. Functions and arguments are pickled, but the data of NumPy arrays and torch
    tensors (dense, on the CPU) in them and in results is sent directly. With a single rank, functions run where they
    are submitted.

    Tasks have no time limit. When a worker dies, its unanswered tasks go to another worker; a task whose result has
    arrived is never repeated. The launcher must keep the survivors running: ``mpirun --enable-recovery`` (Open MPI),
    ``-disable-auto-cleanup`` (MPICH). When the master dies, the workers raise PeerFailed.

    Args:
        comm: the communicator, by default ``pycoll.init()``.
        retries: how many times a task is retried if its worker died or it raised one of `retry_on`.
        retry_on: exceptions after which the same worker retries a task.
        waiting: `submit` blocks while this many tasks are queued, except in a future's callback.
        timeout: seconds after which a stopped worker process counts as dead. On another node this also applies to a
            task that holds the GIL, because heartbeats come from a thread there. By default comm's, but a worker that
            is stopped or cut off is given up after a few seconds if another one is heard.

    Raises:
        InvalidArgument: an argument is invalid on some rank. MismatchError: ranks passed different arguments. Both are
            raised on every rank.

    A future raises its task's exception, including SystemExit, with the remote traceback as the cause. It raises
    PeerFailed if the task's workers died more than `retries` times, or if no worker is left.
    """

    def __init__(
        self,
        comm: Communicator | None = None,
        *,
        retries: int = 2,
        retry_on: type[BaseException] | tuple[type[BaseException], ...] = (),
        waiting: int = 65536,
        timeout: float | None = None,
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, "TaskPool") as facts:
            check_whole("TaskPool", "retries", retries, 0)
            check_whole("TaskPool", "waiting", waiting, 1)
            kinds = _exception_types(retry_on)
            if timeout is not None:
                check_number("TaskPool", "timeout", timeout, above=0)
            facts.update(retries=retries, retry_on=kinds, waiting=waiting, timeout=timeout)
        self.rank, self.size = comm.rank, comm.size
        self._retries, self._retry_on = retries, kinds
        self._tasks = TaskQueue(comm.size - 1, waiting)
        self._workers: dict[int, RemoteWorker] = {}
        self._worker: Worker | None = None
        self._master_worker_comms: list[Communicator] = []
        for rank in range(1, comm.size):
            pair = comm.split(0 if comm.rank in (0, rank) else None)
            if pair is None:
                continue
            self._master_worker_comms.append(pair)
            pair.timeout = comm.timeout if timeout is None else timeout
            if comm.rank == 0:
                self._workers[rank] = RemoteWorker(pair, self._tasks, retries, kinds)
            else:
                self._worker = Worker(pair)
        self._silence_watch_thread: threading.Thread | None = None
        if len(workers := list(self._workers.values())) > 1 and timeout is None:
            self._silence_watch_thread = start_thread("TaskPool: silent workers", lambda: watch_silences(workers))

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Returns a future for ``function(*args, **kwargs)``, called on some rank."""
        return self._put((function, args, kwargs)).future

    def _put(self, call: Call) -> Task:
        """Queues a call, and returns its Task. With a single rank, it runs the call at once."""
        if self._worker:
            raise RuntimeError(f"cannot submit to a TaskPool on rank {self.rank}, which is a worker")
        task = Task(call, Future(), self._retries)
        if not self._workers:
            self._tasks.check_open()
            task.future.set_running_or_notify_cancel()
            task.finish(attempt(call, self._retries, self._retry_on))
            return task
        # Callbacks run in the pool's threads, which must not wait for room in the queue that they empty.
        is_pool_thread = any(threading.current_thread() is worker.thread for worker in self._workers.values())
        self._tasks.put(task, waits=not is_pool_thread)
        return task

    def map(
        self,
        function: Callable[..., Any],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 0,
        buffersize: int | None = None,
        ordered: bool = True,
    ) -> Iterator[Any]:
        """Yields `function`'s result for each tuple of the iterables' elements, which are consumed on demand.

        Calls are submitted as results are consumed, so inputs may be infinite; nothing runs until results are
        requested. A call's exception is raised in place of its result.

        timeout: seconds from now after which a missing result raises TimeoutError.
        chunksize: calls per task; 0 aims for tasks of about two milliseconds.
        buffersize: the number of tasks submitted ahead, by default four per worker.
        ordered: whether to yield in input order, rather than in completion order.
        """
        check_whole("TaskPool.map", "chunksize", chunksize, 0)
        if buffersize is not None:
            check_whole("TaskPool.map", "buffersize", buffersize, 1)
        mapping = Mapping(
            self._put,
            lambda: buffersize or 4 * max(self._tasks.workers, 1),
            function,
            iterables,
            retries=self._retries,
            retry_on=self._retry_on,
            chunksize=chunksize,
            ordered=ordered,
        )
        return mapping.results(None if timeout is None else time.monotonic() + timeout)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Releases the workers once all tasks are done. cancel_futures: cancels the queued tasks.

        Unless wait=False, raises RuntimeError in a future's callback, where it would wait for its own thread.
        """
        self._tasks.close(cancel_futures)
        if wait and threading.current_thread() in [worker.thread for worker in self._workers.values()]:
            raise RuntimeError("cannot join current thread")
        if wait:
            for worker in self._workers.values():
                worker.thread.join()
            if self._silence_watch_thread:
                self._silence_watch_thread.join()

    def stats(self) -> dict[str, Any]:
        """Returns ``comm.stats``, plus ``"tasks"``: the number of tasks that each worker has completed, by rank.

        A chunk of `map` counts as one task.
        """
        every = [pair.stats() for pair in self._master_worker_comms]
        names = ("operations", "wire_bytes", "saved_bytes", "failures")
        sums = {what: sum(each[what] for each in every) for what in names}
        return {**sums, "tasks": {rank: worker.done for rank, worker in self._workers.items()}}

    def __enter__(self) -> TaskPool | None:  # type: ignore[override]
        if self._worker:
            self.serve()
            return None
        return self

    def serve(self) -> None:
        """Runs tasks until the master shuts the pool down. For ranks other than 0; ``with`` calls it automatically."""
        if not self._worker:
            raise InvalidArgument(f"TaskPool: rank {self.rank} is the master, which does not serve")
        self._worker.serve()

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        self.shutdown(cancel_futures=kind is not None)


def _exception_types(retry_on: Any) -> tuple[type[BaseException], ...]:
    kinds = retry_on if isinstance(retry_on, tuple) else (retry_on,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise InvalidArgument(f"TaskPool: retry_on is {retry_on!r}, wanted classes of exceptions")
    return kinds


__all__ = ["TaskPool"]
