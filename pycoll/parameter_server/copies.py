"""Replicates requests to a shard's backup server: a worker gets no reply before the backup has its request."""

from collections.abc import Callable
from dataclasses import dataclass, field

from .protocol import Forwarded, Reply, Request, Stored


@dataclass
class _Unacknowledged:
    message: Forwarded
    answer: Callable[[Reply], None]
    replies: list[Reply] = field(default_factory=list)


class Copies:
    """The requests that a primary server has forwarded to backups, and that these have not yet acknowledged."""

    def __init__(self) -> None:
        self._unacknowledged: dict[Stored, _Unacknowledged] = {}  # in the order of their handling here

    @property
    def has_unacknowledged(self) -> bool:
        """Whether a backup has yet to acknowledge a request."""
        return bool(self._unacknowledged)

    def forwarded(self, worker: int, request: Request, answer: Callable[[Reply], None]) -> Callable[[Reply], None]:
        """Records that a worker's request is being forwarded to the backup server, and returns a wrapper of `answer`.

        The wrapper holds replies back until the backup has acknowledged the request.
        """
        key = Stored(request.shard, worker, request.number)
        self._unacknowledged[key] = forwarded_request = _Unacknowledged(Forwarded(worker, request.copy()), answer)

        def held_back(reply: Reply) -> None:
            if key in self._unacknowledged:
                forwarded_request.replies.append(reply)
            else:
                answer(reply)

        return held_back

    def stored(self, acknowledgement: Stored) -> None:
        """Handles a backup's acknowledgement of a request, and sends the replies that were held back."""
        pending = self._unacknowledged.pop(acknowledgement)
        for reply in pending.replies:
            pending.answer(reply)

    def of(self, shard: int) -> list[Forwarded]:
        """Returns the forwarded requests for `shard` that its backup server has not acknowledged, and so may lack."""
        return [pending.message for key, pending in self._unacknowledged.items() if key.shard == shard]

    def forget(self) -> None:
        """Drops all pending requests after a loss of ranks, since the workers send them again."""
        self._unacknowledged.clear()
