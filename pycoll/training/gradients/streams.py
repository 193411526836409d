"""The CUDA streams on which a bucket's work runs."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


def stream_of(like: torch.Tensor) -> Any:
    """Returns the current stream of the tensor's GPU, or None on the CPU."""
    return torch.cuda.current_stream(like.device) if like.is_cuda else None


def new_stream_for(like: torch.Tensor) -> Any:
    """Returns a stream of the tensor's GPU for work that other ranks wait for, or None on the CPU."""
    return torch.cuda.Stream(like.device, priority=-1) if like.is_cuda else None


@contextmanager
def on_side_stream(stream: Any) -> Iterator[None]:
    """Runs the block on `stream`, which does not wait for the current stream. That stream's later work follows it."""
    if stream is None:
        yield
        return
    try:
        with torch.cuda.stream(stream):
            yield
    finally:
        torch.cuda.current_stream(stream.device).wait_stream(stream)


@contextmanager
def on_stream(stream: Any) -> Iterator[None]:
    """Runs the block on `stream`, after the current stream's earlier work and before its later work.

    torch reuses memory in the order of the stream that allocated it, so all of a bucket's work must stay on the stream
    on which it began.
    """
    if stream is None or stream == (current := torch.cuda.current_stream(stream.device)):
        yield
        return
    stream.wait_stream(current)
    with torch.cuda.stream(stream):
        yield
    current.wait_stream(stream)
