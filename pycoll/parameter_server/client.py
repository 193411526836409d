"""A worker's communication thread, which exchanges requests and replies with the servers while the worker computes."""

import queue
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from ..base.threads import start_thread
from ..comm.lifetime import refuse_fork
from ..errors import Error, PeerFailed, Timeout
from ..runtime.messages.pickling import loads
from ..runtime.messages.requests import Requester, announce
from .holders import Holders
from .meeting import Meeting
from .protocol import Reply, Request
from .server import Server

_POLL_INTERVAL = 0.05  # seconds between two checks for lost ranks, while there is no job
_TIMEOUT_MARGIN = 5.0  # extra seconds, so that a server times out first, since it knows which worker is late


class Client:
    """A worker's background thread, which runs the submitted jobs in order.

    A job encodes requests, sends them to the servers, waits for all replies, and decodes them.
    """

    def __init__(self, holders: Holders, local: Server | None, meeting: Meeting | None) -> None:
        self.rank, self.servers = holders.own, holders.servers
        self._holders, self._local_server = holders, local
        self._last_request_number = 0  # of the last request
        self.connect()
        self._meeting = meeting
        if self._meeting:
            self._meeting.join(self.connect)
        self._jobs: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        self._error: BaseException | None = None
        self.has_raised = False  # whether a caller has got that error
        self._thread = start_thread(f"ParameterServer: worker of rank {self.rank}", self._run_thread)

    def connect(self) -> None:
        """Switches to the current communicator. Called at the start, and again after ranks are lost."""
        self._requests = Requester(self._holders.comm)

    def submit[T](self, job: Callable[[], T]) -> Future[T]:
        """Queues a job for the background thread. If it or an earlier job fails, its future raises the first error."""
        refuse_fork("ParameterServer")
        future: Future[T] = Future()
        self._jobs.put((job, future))
        return future

    def result[T](self, future: Future[T]) -> T:
        """Waits for a submitted job, and raises its error."""
        self.has_raised |= future.exception() is not None
        return future.result()

    def ask(self, requests: dict[int, Request]) -> dict[int, Reply]:
        """Sends a request to each shard, and returns the replies by shard.

        Call it only from a submitted job. With on_failure="continue", if ranks are lost, it waits for the survivors'
        new communicator and sends the requests again.
        """
        self._last_request_number += 1
        for shard, request in requests.items():
            request.shard, request.number = shard, self._last_request_number if self._meeting else 0
        while True:
            try:
                return self._ask(requests)
            except PeerFailed:
                if self._meeting is None:
                    raise
                self._meeting.regroup()

    def _ask(self, requests: dict[int, Request]) -> dict[int, Reply]:
        timeout = self._holders.comm.timeout + _TIMEOUT_MARGIN
        end = time.monotonic() + timeout
        local = set(self._holders.primary_shards(self.rank)) & requests.keys()
        missing = {shard: self._holders.replicas[shard][0] for shard in requests if shard not in local}
        for shard, server in missing.items():
            self._holders.send(self._requests, requests[shard], server)
        replies: dict[int, Reply] = {}
        for shard in local:
            assert self._local_server
            replies[shard] = self._local_server.ask_local(requests[shard].copy(), timeout)
        while missing:
            message = self._requests.next(max(end - time.monotonic(), 0))
            if message is None:
                silent = ", ".join(map(str, sorted(set(missing.values()))))
                raise Timeout(f"parameter server: rank {self.rank} got no reply from rank {silent} in {timeout:g} s")
            reply: Reply = loads(message.content)
            replies[reply.shard] = reply
            del missing[reply.shard]
        self._requests.flush()
        return replies

    def stats(self) -> dict[str, int]:
        """Returns the bytes of messages to and from other ranks."""
        return {"sent_bytes": self._requests.sent_bytes, "received_bytes": self._requests.received_bytes}

    def close(self) -> None:
        """Ends the thread after the jobs that were submitted."""
        self._jobs.put(None)
        self._thread.join()

    def _next_job(self) -> Any:
        """Waits for the next (job, future) pair and returns it; None after close().

        If ranks are lost while it waits, this thread takes part in the recovery.
        """
        while self._meeting and self._error is None:
            with suppress(queue.Empty):
                return self._jobs.get(timeout=_POLL_INTERVAL)
            try:
                self._check_peers(self._meeting)
            except Exception as error:  # This rank cannot continue, and its next job raises the error.
                self._error = error
        return self._jobs.get()

    def _check_peers(self, meeting: Meeting) -> None:
        try:
            self._requests.has_next()
        except PeerFailed:
            meeting.regroup()

    def _run_thread(self) -> None:
        try:
            self._do_jobs()
        finally:
            if self._meeting is not None:
                self._meeting.leave()

    def _do_jobs(self) -> None:
        while (item := self._next_job()) is not None:
            job, future = item
            try:
                if self._error is not None:
                    raise self._error
                future.set_result(job())
            except Exception as error:
                if self._error is None:
                    self._error = error
                    if not isinstance(error, Error) or not self._holders.comm.failed:
                        announce(self._holders.comm, error)
                future.set_exception(error)
            del item, job, future
