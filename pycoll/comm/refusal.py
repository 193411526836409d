"""Propagates one rank's InvalidArgument to all ranks of a collective, which would otherwise wait for that rank."""

import functools
from collections.abc import Callable
from typing import Any, cast

from ..errors import InvalidArgument
from ..runtime.messages.agreement import with_rank


def refusing[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorates a collective method, so that its InvalidArgument reaches the other ranks through self._share()."""

    @functools.wraps(method)
    def collective(self: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(self, *args, **kwargs)
        except InvalidArgument as error:
            self._share(error)
            raise

    return cast("Method", collective)


def share(self: Any, error: BaseException) -> None:
    """Makes the other ranks raise this InvalidArgument in the same collective. Does not block.

    Does nothing for other exceptions, or for an error that all ranks raise anyway.
    """
    if self.size > 1 and isinstance(error, InvalidArgument) and not error.shared:
        message = with_rank(self, str(error), self.rank)
        error.args, error.shared = (message,), True
        self._refuse(message)


__all__ = ["refusing", "share"]
