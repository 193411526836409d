"""The loop of a server: requests of any worker in, replies out."""

import copy
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ..base.threads import start_thread
from ..errors import PeerFailed, Timeout
from ..runtime.messages.pickling import dumps, loads
from ..runtime.messages.requests import Message, Requester, Responder, announce
from .copies import Copies
from .dispatcher import Dispatcher
from .holders import Holders
from .meeting import Meeting
from .protocol import Forwarded, Reply, Request, Stored

_LOOK = 0.02  # seconds between two looks at deadlines


class Server:
    """Serves dispatchers to the workers among the ranks; one of them may be this process's other thread.

    dispatchers: of the shards that this rank has, which it answers for or has the copies of.
    meeting: where this thread regroups when ranks are lost; None: all raise.
    """

    def __init__(self, holders: Holders, dispatchers: dict[int, Dispatcher], meeting: Meeting | None) -> None:
        self.error: BaseException | None = None
        self.dispatchers = dispatchers
        self.copies = Copies()
        self._holders = holders
        self._lock = threading.Lock()  # of the dispatchers, and of sending
        self._loss: PeerFailed | None = None  # for this process's worker, while it waits
        self._called = time.monotonic()
        self._thread: threading.Thread | None = None
        self.connect()
        self._meeting = meeting
        if meeting:
            meeting.join(self.connect)

    def connect(self) -> None:
        """Listens to the communicator of now."""
        self._requests, self._others = Responder(self._holders.comm), Requester(self._holders.comm)
        self._loss = None

    def start(self) -> None:
        """Runs in a thread, beside this process's worker."""

        def serve() -> None:
            with suppress(Exception):  # join() raises it
                self.run()

        self._thread = start_thread(f"ParameterServer: server of rank {self._holders.own}", serve)

    def join(self) -> None:
        """Waits for the thread of start(), if there is one. Raises what went wrong."""
        if self._thread is not None:
            self._thread.join()
        if self.error is not None:
            raise self.error

    def await_workers(self) -> None:
        """Until all have left the shards here, while the thread of start() keeps the deadlines. Raises its error."""
        pause = _LOOK / 32
        while self.error is None:
            with self._lock:
                if not self._workers():
                    return
            time.sleep(pause := min(2 * pause, _LOOK))
        raise self.error

    def run(self) -> None:
        """Serves until no rank needs it any more. Raises what went wrong, which all ranks then raise."""
        try:
            self._run(self._present)
        finally:
            if self._meeting is not None:
                self._meeting.leave()

    def serve_workers(self) -> None:
        """As run(), but only until all workers have left. start() must follow."""
        self._run(self._workers)

    def _run(self, awaited: Callable[[], set[int]]) -> None:
        try:
            while True:
                try:
                    self._serve(awaited)
                    break
                except PeerFailed as loss:
                    if self._meeting is None or self.error is not None:
                        raise
                    self._loss = loss
                    self._meeting.come()
        except BaseException as error:
            self.fail(error)
            raise

    def _serve(self, awaited: Callable[[], set[int]]) -> None:
        while awaited() or self.copies.are_under_way:
            if self._present() - {self._holders.own} or self.copies.are_under_way or self._has_copies():
                message = self._next()
                self._take(self._holders.ranks[message.source], loads(message.content))
            else:  # this process's worker does not need messages
                time.sleep(_LOOK)
                self._check()
        self._requests.flush()
        self._others.flush()

    def _take(self, sender: int, message: Request | Forwarded | Stored) -> None:
        if isinstance(message, Request):
            self._handle(sender, message, lambda reply: self._requests.send(dumps(reply), self._holders.place(sender)))
            return
        with self._lock:
            if isinstance(message, Stored):
                self.copies.stored(message)
                return
            request = message.request
            self._holders.send(self._others, Stored(request.shard, message.worker, request.number), sender)
            self.dispatchers[request.shard].take(message.worker, request, lambda reply: None)

    def ask_local(self, request: Request, timeout: float) -> Reply:
        """The reply to a request of this process's worker. Raises what the server fails with."""
        replies: list[Reply] = []
        came = threading.Event()

        def answer(reply: Reply) -> None:
            # Of parameters and states that the next update changes.
            reply.entries = [entry.copy() for entry in reply.entries]
            reply.state = copy.deepcopy(reply.state)
            replies.append(reply)
            came.set()

        if request.push and request.pull is None:  # a mean may need them after the reply, when the worker changes them
            request.push = [entry.copy() for entry in request.push]
        if self.error is None:
            try:
                self._handle(self._holders.own, request, answer)
            except Exception as error:
                if self._meeting and isinstance(error, PeerFailed):
                    raise
                self.fail(error)
        end = time.monotonic() + timeout
        while not came.wait(_LOOK):
            if self.error is not None or self._loss is not None:
                raise self.error or self._loss  # type: ignore[misc]
            if time.monotonic() > end:
                raise Timeout(
                    f"parameter server: rank {self._holders.own} got no reply from its own server in {timeout:g} s"
                )
        return replies[0]

    def fail(self, error: BaseException) -> None:
        """Makes all ranks raise the error; the first one counts."""
        with self._lock:
            if self.error is None:
                self.error = error
                announce(self._holders.comm, error)

    def stats(self) -> dict[str, Any]:
        """What the dispatchers have measured, and the bytes of messages."""
        with self._lock:
            mine = self._mine()
            stats: dict[str, Any] = {
                what: dict(sorted(sum((getattr(each, what) for each in mine), Counter()).items()))
                for what in ("staleness", "lag", "queue")
            }
            return {
                **stats,
                "queue_length": sum(each.waiting() for each in mine),
                "shard_bytes": sum(each.store.nbytes for each in self.dispatchers.values()),
                "received_bytes": self._requests.received_bytes,
                "sent_bytes": self._requests.sent_bytes + self._others.sent_bytes,
            }

    def _mine(self) -> list[Dispatcher]:
        """Of the shards that this rank answers for."""
        return [self.dispatchers[shard] for shard in self._holders.primary_shards(self._holders.own)]

    def _workers(self) -> set[int]:
        """Those that have not left one of the shards here."""
        return set().union(*(each.present() for each in list(self.dispatchers.values())))

    def _present(self) -> set[int]:
        """These, and the ranks that have yet to take the final model."""
        return self._workers().union(*(each.readers for each in self.dispatchers.values()))

    def _has_copies(self) -> bool:
        """Whether this rank has copies of others' shards, or others of its own."""
        return any(len(its) > 1 and self._holders.own in its for its in self._holders.replicas.values())

    def _next(self) -> Message:
        while True:
            message = self._requests.next(_LOOK)
            self._check()
            if message is not None:
                return message

    def _handle(self, worker: int, request: Request, answer: Callable[[Reply], None]) -> None:
        with self._lock:
            if request.final != []:  # A rank that only asks whether the others have finished is no sign of their life.
                self._called = time.monotonic()
            keeper = self._holders.copy_of(request.shard)
            if keeper is not None:
                answer = self.copies.forwarded(worker, request, answer)
                self._holders.send(self._others, Forwarded(worker, request), keeper)
            self.dispatchers[request.shard].take(worker, request, answer)

    def _check(self) -> None:
        """Raises what the worker's thread has failed with, and Timeout for requests that wait and workers that never
        call."""
        if self.error is not None:
            raise self.error
        timeout = self._holders.comm.timeout
        with self._lock:
            mine = self._mine()
            for each in mine:
                each.check_deadline(timeout)
            if not any(each.waiting() for each in mine) and time.monotonic() - self._called > timeout:
                silent = ", ".join(map(str, sorted(self._workers() or self._present())))
                raise Timeout(
                    f"parameter server, rank {self._holders.own}: no request from rank {silent} for {timeout:g} s"
                )
