"""A context manager for objects that span ranks: all ranks close normally, or all raise the same error."""

from types import TracebackType
from typing import Self


class Ending:
    """A base class that closes on leaving a `with` block, and notifies the other ranks of an exception."""

    def close(self) -> None:
        """Signals that this rank has finished."""
        raise NotImplementedError

    def _fail(self, error: BaseException) -> None:
        """Shuts this object down at once, and makes the other ranks raise `error`."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
        else:
            self._fail(error)


__all__ = ["Ending"]
