"""Times codec work that runs in Python instead of the C++ core, such as PowerSGD's matrix products."""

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
_thread_state = threading.local()


class CodecSpan:
    """A context manager that records the block's time as codec time. A nested span counts as part of the outer one.

    comm: the communicator whose events() should list the span. The rank's metrics and timeline include the span even
        without one.
    """

    #: The calling thread's processor time, set once the context has ended.
    seconds = 0.0

    def __init__(self, phase: Phase, codec: object = None, comm: object = None) -> None:
        self._phase, self._codec = phase, codec
        self._group = None if comm is None else traced_groups.get(comm)

    def __enter__(self) -> CodecSpan:
        self._is_nested, _thread_state.span = getattr(_thread_state, "span", False), True
        self._begin, self._begin_cpu_time = clock.now(), time.thread_time_ns()
        return self

    def __exit__(self, *_: object) -> None:
        processor = time.thread_time_ns() - self._begin_cpu_time
        self.seconds, _thread_state.span = processor / 1e9, self._is_nested
        if not self._is_nested:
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
