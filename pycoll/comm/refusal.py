"""A wrong argument of a collective is raised on all ranks: those whose arguments are right would wait for this one."""

import functools
from collections.abc import Callable
from typing import Any, cast

from ..errors import InvalidArgument
from ..runtime.messages.agreement import with_rank


def refusing[Method: Callable[..., Any]](method: Method) -> Method:
    """A method whose wrong arguments go to self._share()."""

    @functools.wraps(method)
    def collective(self: Any, *arguments: Any, **named: Any) -> Any:
        try:
            return method(self, *arguments, **named)
        except InvalidArgument as error:
            self._share(error)
            raise

    return cast("Method", collective)


def share(self: Any, error: BaseException) -> None:
    """The others raise it when they come to the collective, unless they do already. Does not wait for them."""
    if self.size > 1 and isinstance(error, InvalidArgument) and not error.shared:
        sentence = with_rank(self, str(error), self.rank)
        error.args, error.shared = (sentence,), True
        self._refuse(sentence)


__all__ = ["refusing", "share"]
