"""A TaskPool's worker, which handles the master's requests until it is released."""

import time

from ..comm import Communicator
from ..errors import Error, error_context
from ..runtime.messages.pickling import dumps, loads
from ..runtime.messages.requests import Responder, announce
from .outcome import Outcome, attempt, pack_outcomes

MAX_BATCH_SECONDS = 0.025  # After this time, a batch's remaining tasks go back, so that others may take them.


class Worker:
    """A rank that works for the master at rank 0 of `pair`."""

    def __init__(self, pair: Communicator) -> None:
        self._pair = pair
        self._requests = Responder(pair, 0)

    def serve(self) -> None:
        """Runs tasks until the master releases this worker.

        Raises PeerFailed if the master dies, and between nodes Timeout if it is silent.
        """
        try:
            with error_context("TaskPool"):
                with self._requests.heartbeats():
                    while self._handle_request():
                        pass
                self._requests.send(dumps(None))
                self._requests.flush()
        except BaseException as error:
            if not isinstance(error, Error):
                announce(self._pair, error)
            raise
        self._pair.close()

    def _handle_request(self) -> bool:
        """Runs one batch, and sends the outcomes. Returns False if the master has no more."""
        message = self._requests.next()
        assert message is not None
        try:
            request = loads(message.content)
        except Exception as error:  # cannot be unpickled here
            self._requests.send(pack_outcomes(0.0, error))
            return True
        if request is None:
            return False
        calls, retries, retry_on = request
        begin = time.perf_counter()
        outcomes: list[Outcome] = []
        for call in calls:
            outcomes.append(attempt(call, retries, retry_on))
            if time.perf_counter() - begin > MAX_BATCH_SECONDS:
                break
        self._requests.send(pack_outcomes(time.perf_counter() - begin, outcomes))
        return True
