"""What pycoll raises: one class a kind of failure, one sentence a message. See docs/errors.md."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class Error(RuntimeError):
    """Base of all errors that pycoll raises."""


class InvalidArgument(Error, ValueError):
    """An argument is wrong; no array was sent, and the communicator can be used on.

    `shared` is True where the other ranks that came to the call raise the same.
    """

    shared = False


class MismatchError(Error):
    """Ranks called different operations, or the same one with different arguments; all raise the same sentence."""


class PeerFailed(Error):
    """A rank exited, was killed, or is stopped. The communicator cannot be used on.

    Attributes: `rank` (int), `host` (str), `operation` (str: the last one that it took part in).
    """

    def __init__(self, message: str, rank: int = -1, host: str = "", operation: str = "") -> None:
        super().__init__(message)
        self.rank = rank
        self.host = host
        self.operation = operation

    def __reduce__(self) -> tuple[type[PeerFailed], tuple[str, int, str, str]]:
        return type(self), (str(self), self.rank, self.host, self.operation)


class Timeout(Error, TimeoutError):
    """A deadline passed while peers that are alive had not arrived. The communicator cannot be used on."""


class PartitionLost(Error):
    """This rank is cut off among too few that hear each other: the others may go on, and it may not. See
    docs/membership.md."""


class TransportError(Error):
    """Shared memory or MPI failed, or is not what was asked for."""


class DeviceError(Error):
    """A GPU call failed, or there is no GPU."""


@contextmanager
def error_context(what: str, kinds: tuple[type[Error], ...] = (PeerFailed, Timeout)) -> Iterator[None]:
    """Errors of these kinds that leave the block open with `what`; their classes and attributes stay."""
    try:
        yield
    except kinds as error:
        if isinstance(error, PeerFailed):
            raise PeerFailed(f"{what}: {error}", error.rank, error.host, error.operation) from error
        raise type(error)(f"{what}: {error}") from error
