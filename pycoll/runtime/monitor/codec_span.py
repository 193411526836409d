"""Times what Python does for a codec outside the core's operations, such as PowerSGD's products."""

import functools
import threading
import time
from collections.abc import Callable
from typing import Any, Literal, cast

from . import clock
from .events import Span
from .group import traced_groups
from .journal import journal

Phase = Literal["encode", "decode"]
_open = threading.local()


class CodecSpan:
    """A context manager that counts its time as codec time. A nested one counts as a part of the outer one.

    comm: the communicator among whose events it is listed; the rank's metrics and timeline have it in any case.
    """

    #: The calling thread's processor time, set once the context has ended.
    seconds = 0.0

    def __init__(self, phase: Phase, codec: object = None, comm: object = None) -> None:
        self._phase, self._codec = phase, codec
        self._group = None if comm is None else traced_groups.get(comm)

    def __enter__(self) -> CodecSpan:
        self._is_inner, _open.span = getattr(_open, "span", False), True
        self._begin, self._processor = clock.now(), time.thread_time_ns()
        return self

    def __exit__(self, *_: object) -> None:
        processor = time.thread_time_ns() - self._processor
        self.seconds, _open.span = processor / 1e9, self._is_inner
        if not self._is_inner:
            group, thread = self._group.id if self._group else "", threading.get_ident()
            journal().add_span(Span(self._phase, self._codec, group, thread, self._begin, clock.now(), processor))


def in_codec_span[Function: Callable[..., Any]](phase: Phase) -> Callable[[Function], Function]:
    """Returns a decorator that runs each call inside a CodecSpan."""

    def decorate(function: Function) -> Function:
        @functools.wraps(function)
        def timed(*args: Any, **kwargs: Any) -> Any:
            with CodecSpan(phase):
                return function(*args, **kwargs)

        return cast("Function", timed)

    return decorate
