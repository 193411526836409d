"""Queues a server's requests until the staleness bound admits them. Nothing here communicates."""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from ..errors import MismatchError, Timeout
from .protocol import Reply, Request, rates_of
from .staleness import StalenessBound


class Store(Protocol):
    """The part of a Shard's interface that a dispatcher uses."""

    version: int

    @property
    def nbytes(self) -> int: ...
    def set_options(self, options: Any) -> None: ...
    def own_options(self) -> Any: ...
    def collect(self, worker: int, entries: Any, tables: Any) -> None: ...
    def edit(self, worker: int, edits: Any) -> None: ...
    def update(self) -> None: ...
    def read(self, worker: int, wanted: Any) -> Any: ...
    def state(self) -> Any: ...
    def exact(self, pieces: Any) -> Any: ...
    def again(self, entries: Any) -> Any: ...
    def load(self, pieces: Any, options: Any) -> Any: ...


@dataclass
class _Waiting:
    worker: int
    request: Request
    answer: Callable[[Reply], None]
    since: float = field(default_factory=time.monotonic)


class Dispatcher:
    """Applies the workers' requests to one shard as the staleness bound admits them, and answers them.

    Each worker has one request at a time. If requests are numbered, one that arrives twice is applied once.

    rank: the rank of the shard's original server, which identifies the shard.
    readers: the ranks that pull the final model.
    staleness: a histogram of how many pushes a pulling worker was ahead of the slowest.
    lag: a histogram of how many updates the shard received between a worker's pull and its push of the resulting
        gradient.
    """

    def __init__(self, rank: int, bound: StalenessBound, store: Store, readers: Iterable[int] = ()) -> None:
        self.staleness: Counter[int] = Counter()
        self.lag: Counter[int] = Counter()
        self.queue: Counter[int] = Counter()  # a histogram of the queue's length when a request arrived
        self._rank, self._bound, self.store = rank, bound, store
        self._waiting: list[_Waiting] = []
        self.readers = set(readers)
        self._options: dict[int, list[dict[str, Any]]] = {}  # each worker's latest options, until applied
        self._rates: list[float] | None = None  # in force, once a worker has changed them
        self._pushed_at: dict[int, int] = {}  # the shard's version when each worker's last push arrived
        self._buffers: tuple[tuple[int, int], dict[str, Any] | None] = (-2, 0), None  # with their precedence
        # By worker, if requests are numbered: the number of its last push, and its last answered number with the reply.
        self._pushed: dict[int, int] = {}
        self._answered: dict[int, tuple[int, Reply]] = {}

    def take(self, worker: int, request: Request, answer: Callable[[Reply], None]) -> None:
        """Handles a request, and calls `answer` now or once the staleness bound admits the request.

        Propagates the shard's exceptions. Raises MismatchError in mode "sync" if a worker has left after fewer pushes
        than another has made.
        """
        if request.number:
            number, reply = self._answered.get(worker, (0, None))
            if reply and number == request.number:
                state = self.store.state() if request.state else None
                answer(replace(reply, entries=self.store.again(reply.entries), state=state))
                return
            if request.number <= self._pushed.get(worker, 0):
                request.push = None
        if request.final is not None:
            self._answer(_Waiting(worker, request, answer), self._read_final(worker, request))
            return
        self.queue[len(self._waiting)] += 1
        self._waiting.append(_Waiting(worker, request, answer))
        while self._advance_one():
            pass
        gone = [other for other in self._bound.slowest() if other in self._bound.left]
        ahead = [other for other in self._bound.clocks if self._bound.lead(other)]
        if gone and ahead:
            raise MismatchError(
                f"parameter server, rank {self._rank}: rank {gone[0]} left after {self._bound.clocks[gone[0]]} pushes, "
                f"rank {ahead[0]} made {self._bound.clocks[ahead[0]]}; sync mode needs equal counts"
            )

    def check_deadline(self, timeout: float) -> None:
        """Raises Timeout if a request has waited for more than `timeout` seconds."""
        for waiting in self._waiting:
            if time.monotonic() - waiting.since > timeout:
                if waiting.request.load is not None:
                    missing = ", ".join(str(worker) for worker in sorted(self.present() - self._load_requests().keys()))
                    raise Timeout(
                        f"parameter server, rank {self._rank}: rank {waiting.worker} called load_state_dict and waited "
                        f"{timeout:g} s for rank {missing} to do so"
                    )
                slow = ", ".join(str(worker) for worker in self._bound.slowest())
                raise Timeout(
                    f"parameter server, rank {self._rank}: rank {waiting.worker}, after "
                    f"{self._bound.clocks[waiting.worker]} pushes, waited {timeout:g} s for rank {slow}, after "
                    f"{self._bound.lowest()}"
                )

    def keep_only(self, ranks: Collection[int]) -> None:
        """Forgets the workers and readers that are not among the surviving `ranks`.

        It also clears the queue, since the survivors send their requests again.
        """
        self._waiting.clear()
        for worker in set(self._bound.clocks) - set(ranks):
            self._bound.drop(worker)
        self.readers.intersection_update(ranks)
        self._apply_first_workers_options()
        if self._bound.mode.averages and self._bound.lowest() > self.store.version:
            self.store.update()

    def waiting(self) -> int:
        """Returns the number of queued requests."""
        return len(self._waiting)

    def _advance_one(self) -> bool:
        """Processes one queued request as far as the staleness bound allows. Returns False if none can proceed.

        Requests to load a checkpoint are processed together, once all workers have sent one.
        """
        loading = self._load_requests()
        if loading and loading.keys() == self.present():
            self._load(loading)
            return True
        for waiting in self._waiting:
            if waiting.request.load is None and (waiting.request.leave or self._bound.admits(waiting.worker)):
                self._advance(waiting)
                return True
        return False

    def present(self) -> set[int]:
        """Returns the ranks of the workers that have neither closed nor been lost."""
        return set(self._bound.clocks) - self._bound.left

    def _load_requests(self) -> dict[int, _Waiting]:
        return {waiting.worker: waiting for waiting in self._waiting if waiting.request.load is not None}

    def _load(self, loading: dict[int, _Waiting]) -> None:
        """Loads the checkpoint of the lowest-ranked worker, and answers all workers that have asked to load."""
        request = loading[min(loading)].request
        self._options, self._rates = {}, None
        self.store.load(request.load, request.options)
        for waiting in loading.values():
            self._waiting.remove(waiting)
            reply = Reply(self.store.version, self._rank)
            reply.entries = self.store.exact([loaded.piece for loaded in request.load or []])
            self._answer(waiting, reply)

    def _advance(self, waiting: _Waiting) -> None:
        worker, request = waiting.worker, waiting.request
        if request.options is not None:
            self._options[worker], request.options = request.options, None
            self._apply_first_workers_options()
        if request.push is not None:
            self.lag[self.store.version - request.base] += 1
            if request.edits:
                self.store.edit(worker, request.edits)
            self.store.collect(worker, request.push, request.tables)
            request.push = None
            self._pushed[worker], self._pushed_at[worker] = request.number, self.store.version
            self._bound.advance(worker)
            if not self._bound.mode.averages or self._bound.lowest() > self.store.version:
                self.store.update()
            if not self._bound.admits(worker) and (request.pull is not None or request.state):
                return
        self._waiting.remove(waiting)
        reply = Reply(self.store.version, self._rank)
        if not self._bound.mode.averages:
            reply.rates = self._rates
        if request.leave:
            self._bound.leave(worker)
            self._apply_first_workers_options()
            if (precedence := (self._pushed_at.get(worker, -1), -worker)) > self._buffers[0]:
                self._buffers = precedence, request.buffers
        if request.pull is not None:
            self.staleness[self._bound.lead(worker)] += 1
            reply.entries = self.store.read(worker, request.pull)
        if request.state:
            reply.state, reply.options = self.store.state(), self.store.own_options()
            reply.entries = self.store.exact(request.exact)
        self._answer(waiting, reply)

    def _apply_first_workers_options(self) -> None:
        """Applies any new parameter group options, such as learning rates, from the lowest-ranked remaining worker."""
        if (options := self._options.pop(min(self._bound.clocks, default=-1), None)) is not None:
            self.store.set_options(options)
            self._rates = rates_of(options)

    def _read_final(self, rank: int, request: Request) -> Reply:
        if request.release:
            self.readers.discard(rank)
        bound, reply = self._bound, Reply(self.store.version, self._rank, self.store.exact(request.final))
        # No mean can follow rank 0's last one, so it need not wait until the others close.
        if not (rank == 0 and rank in bound.left and rank in bound.slowest()):
            reply.working = sorted(self.present())
        (moment, _), buffers = self._buffers
        are_current = all(self._pushed_at.get(worker, -1) <= moment for worker in reply.working)
        reply.buffers = buffers if are_current and not (request.final or request.release) else None
        return reply

    def _answer(self, waiting: _Waiting, reply: Reply) -> None:
        if waiting.request.number:
            self._answered[waiting.worker] = (
                waiting.request.number,
                replace(reply, entries=[entry.outline() for entry in reply.entries], state=None),
            )
        waiting.answer(reply)
