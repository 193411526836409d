"""CUDA graphs, the stand-in's or real ones, without torch or CuPy."""

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from .arrays import Stream
from .runtime import call, get


class Graph:
    """What `body` gives the stream."""

    def __init__(self, stream: Stream, body: Callable[[], object]) -> None:
        with capture(stream) as graph:
            body()
        self.launched = get("cudaGraphInstantiate", ctypes.c_void_p, graph[0], 0)

    def launch(self, stream: Stream) -> None:
        call("cudaGraphLaunch", self.launched, stream.handle)


@contextmanager
def capture(stream: Stream) -> Iterator[list[int]]:
    graph: list[int] = []
    call("cudaStreamBeginCapture", stream.handle, 0)  # the strictest mode, which is torch's
    try:
        yield graph
    finally:
        found = ctypes.c_void_p()
        call("cudaStreamEndCapture", stream.handle, ctypes.byref(found))
        graph.append(found.value or 0)
