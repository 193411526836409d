"""pycoll's exceptions: one class for each kind of failure, one sentence for each message.

See docs/reference/errors.md.
"""

from collections.abc import Iterator
from contextlib import contextmanager


class Error(RuntimeError):
    """Base of all errors that pycoll raises."""


class InvalidArgument(Error, ValueError):
    """An argument is invalid. No array was sent, and the communicator remains usable.

    `shared` is True if the other ranks that made the call raise the same error.
    """

    shared = False


class MismatchError(Error):
    """Ranks called different operations, or the same one with different arguments; all raise the same message."""


class PeerFailed(Error):
    """A rank exited, was killed, or is stopped. The communicator is no longer usable.

    Attributes: `rank` (int), `host` (str), `operation` (str: the last operation that the rank took part in).
    """

    def __init__(self, message: str, rank: int = -1, host: str = "", operation: str = "") -> None:
        super().__init__(message)
        self.rank = rank
        self.host = host
        self.operation = operation

    def __reduce__(self) -> tuple[type[PeerFailed], tuple[str, int, str, str]]:
        return type(self), (str(self), self.rank, self.host, self.operation)


class Timeout(Error, TimeoutError):
    """A deadline passed before all live peers reached the operation. The communicator is no longer usable."""


class PartitionLost(Error):
    """This rank is in a network partition with too few ranks to continue.

    The ranks outside this partition may continue, but this rank must not. See docs/reference/failures.md.
    """


class TransportError(Error):
    """A transport (shared memory, TCP or MPI) failed, or the requested transport is not available."""


class DeviceError(Error):
    """A GPU call failed, or there is no GPU."""


@contextmanager
def error_context(what: str, kinds: tuple[type[Error], ...] = (PeerFailed, Timeout)) -> Iterator[None]:
    """Prefixes `what` to the message of an error of `kinds` raised in the block, keeping its class and attributes."""
    try:
        yield
    except kinds as error:
        if isinstance(error, PeerFailed):
            raise PeerFailed(f"{what}: {error}", error.rank, error.host, error.operation) from error
        raise type(error)(f"{what}: {error}") from error
