"""A server's loop, which receives the workers' requests and sends the replies."""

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

_POLL_INTERVAL = 0.02  # seconds between two checks of the deadlines


class Server:
    """Passes the workers' requests to this rank's dispatchers. One worker may be another thread of this process.

    dispatchers: one for each shard of which this rank is the primary or the backup.
    meeting: the barrier at which this thread waits for a new communicator when ranks are lost. With None, a loss makes
        all ranks raise instead.
    """

    def __init__(self, holders: Holders, dispatchers: dict[int, Dispatcher], meeting: Meeting | None) -> None:
        self.error: BaseException | None = None
        self.dispatchers = dispatchers
        self.copies = Copies()
        self._holders = holders
        self._lock = threading.Lock()  # It guards the dispatchers, and sending.
        self._peer_failure: PeerFailed | None = None  # for this process's worker, while it waits
        self._last_request_at = time.monotonic()
        self._thread: threading.Thread | None = None
        self.connect()
        self._meeting = meeting
        if meeting:
            meeting.join(self.connect)

    def connect(self) -> None:
        """Switches to the current communicator. Called at the start, and again after ranks are lost."""
        self._requests, self._replication_requester = Responder(self._holders.comm), Requester(self._holders.comm)
        self._peer_failure = None

    def start(self) -> None:
        """Starts run() in a thread, beside this process's worker."""

        def serve() -> None:
            with suppress(Exception):  # join() raises it
                self.run()

        self._thread = start_thread(f"ParameterServer: server of rank {self._holders.own}", serve)

    def join(self) -> None:
        """Waits for the thread of start(), if there is one, and raises its error."""
        if self._thread is not None:
            self._thread.join()
        if self.error is not None:
            raise self.error

    def await_workers(self) -> None:
        """Waits until every worker has told this rank's shards that it has closed, or has been lost.

        Raises any error of the server thread, which checks the timeouts meanwhile.
        """
        pause = _POLL_INTERVAL / 32
        while self.error is None:
            with self._lock:
                if not self._active_workers():
                    return
            time.sleep(pause := min(2 * pause, _POLL_INTERVAL))
        raise self.error

    def run(self) -> None:
        """Serves until no rank needs this server any more. An error is raised on all ranks."""
        try:
            self._run(self._active_ranks)
        finally:
            if self._meeting is not None:
                self._meeting.leave()

    def serve_workers(self) -> None:
        """Serves like run(), but returns once all workers have closed.

        Call start() afterwards, to serve the ranks that have yet to pull the final model.
        """
        self._run(self._active_workers)

    def _run(self, awaited: Callable[[], set[int]]) -> None:
        try:
            while True:
                try:
                    self._serve(awaited)
                    break
                except PeerFailed as loss:
                    if self._meeting is None or self.error is not None:
                        raise
                    self._peer_failure = loss
                    self._meeting.regroup()
        except BaseException as error:
            self.fail(error)
            raise

    def _serve(self, awaited: Callable[[], set[int]]) -> None:
        while awaited() or self.copies.has_unacknowledged:
            if (
                self._active_ranks() - {self._holders.own}
                or self.copies.has_unacknowledged
                or self._holds_replicated_shard()
            ):
                message = self._next_message()
                self._on_message(self._holders.ranks[message.source], loads(message.content))
            else:  # this process's worker does not need messages
                time.sleep(_POLL_INTERVAL)
                self._check_deadlines()
        self._requests.flush()
        self._replication_requester.flush()

    def _on_message(self, sender: int, message: Request | Forwarded | Stored) -> None:
        if isinstance(message, Request):
            self._handle(sender, message, lambda reply: self._requests.send(dumps(reply), self._holders.place(sender)))
            return
        with self._lock:
            if isinstance(message, Stored):
                self.copies.stored(message)
                return
            request = message.request
            self._holders.send(
                self._replication_requester, Stored(request.shard, message.worker, request.number), sender
            )
            self.dispatchers[request.shard].take(message.worker, request, lambda reply: None)

    def ask_local(self, request: Request, timeout: float) -> Reply:
        """Handles a request of this process's worker, and returns the reply. Raises the server's error, if it fails."""
        replies: list[Reply] = []
        answered = threading.Event()

        def answer(reply: Reply) -> None:
            # The next update would change the parameters and states that the reply refers to.
            reply.entries = [entry.copy() for entry in reply.entries]
            reply.state = copy.deepcopy(reply.state)
            replies.append(reply)
            answered.set()

        # A mean may need the gradients after the reply, when the worker changes them.
        if request.push and request.pull is None:
            request.push = [entry.copy() for entry in request.push]
        if self.error is None:
            try:
                self._handle(self._holders.own, request, answer)
            except Exception as error:
                if self._meeting and isinstance(error, PeerFailed):
                    raise
                self.fail(error)
        end = time.monotonic() + timeout
        while not answered.wait(_POLL_INTERVAL):
            if self.error is not None or self._peer_failure is not None:
                raise self.error or self._peer_failure  # type: ignore[misc]
            if time.monotonic() > end:
                raise Timeout(
                    f"parameter server: rank {self._holders.own} got no reply from its own server in {timeout:g} s"
                )
        return replies[0]

    def fail(self, error: BaseException) -> None:
        """Makes all ranks raise `error`, unless this server has failed with another error before."""
        with self._lock:
            if self.error is None:
                self.error = error
                announce(self._holders.comm, error)

    def stats(self) -> dict[str, Any]:
        """Returns the dispatchers' statistics, and the bytes of messages."""
        with self._lock:
            primaries = self._primary_dispatchers()
            stats: dict[str, Any] = {
                what: dict(sorted(sum((getattr(each, what) for each in primaries), Counter()).items()))
                for what in ("staleness", "lag", "queue")
            }
            return {
                **stats,
                "queue_length": sum(each.waiting() for each in primaries),
                "shard_bytes": sum(each.store.nbytes for each in self.dispatchers.values()),
                "received_bytes": self._requests.received_bytes,
                "sent_bytes": self._requests.sent_bytes + self._replication_requester.sent_bytes,
            }

    def _primary_dispatchers(self) -> list[Dispatcher]:
        """Returns the dispatchers of the shards whose primary is this rank."""
        return [self.dispatchers[shard] for shard in self._holders.primary_shards(self._holders.own)]

    def _active_workers(self) -> set[int]:
        """Returns the workers that at least one of this rank's shards still counts as neither closed nor lost."""
        return set().union(*(each.present() for each in list(self.dispatchers.values())))

    def _active_ranks(self) -> set[int]:
        """Returns the active workers, and the ranks that have yet to pull the final model."""
        return self._active_workers().union(*(each.readers for each in self.dispatchers.values()))

    def _holds_replicated_shard(self) -> bool:
        """Returns whether this rank is the primary or the backup of a replicated shard."""
        return any(len(replicas) > 1 and self._holders.own in replicas for replicas in self._holders.replicas.values())

    def _next_message(self) -> Message:
        while True:
            message = self._requests.next(_POLL_INTERVAL)
            self._check_deadlines()
            if message is not None:
                return message

    def _handle(self, worker: int, request: Request, answer: Callable[[Reply], None]) -> None:
        with self._lock:
            if request.final != []:  # A rank that only asks whether the others have finished is no sign of their life.
                self._last_request_at = time.monotonic()
            backup = self._holders.copy_of(request.shard)
            if backup is not None:
                answer = self.copies.forwarded(worker, request, answer)
                self._holders.send(self._replication_requester, Forwarded(worker, request), backup)
            self.dispatchers[request.shard].take(worker, request, answer)

    def _check_deadlines(self) -> None:
        """Raises the error of the worker's thread, or Timeout if a request has waited too long or none has arrived."""
        if self.error is not None:
            raise self.error
        timeout = self._holders.comm.timeout
        with self._lock:
            primaries = self._primary_dispatchers()
            for each in primaries:
                each.check_deadline(timeout)
            if not any(each.waiting() for each in primaries) and time.monotonic() - self._last_request_at > timeout:
                silent = ", ".join(map(str, sorted(self._active_workers() or self._active_ranks())))
                raise Timeout(
                    f"parameter server, rank {self._holders.own}: no request from rank {silent} for {timeout:g} s"
                )
