"""Memory that the ranks of a node share: one of them creates it, the others open it."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import Any

from .. import _core
from ..errors import Error, TransportError


def share_segment(
    operation: str,
    allgather: Callable[[bytes], list[bytes]],
    rank: int,
    leader: int,
    nbytes: int,
    leave: Callable[[Any], object] | None = None,
) -> Any:
    """A segment of `nbytes` bytes, the same one for all ranks that name the same leader, which creates it.

    Two calls of `allgather`, whose ranks `rank` and `leader` are. What one rank could not do all raise.
    leave: is given the segment if the second call fails, which others may have got through.
    """
    segment, fd, error = None, -1, ""
    if rank == leader:
        try:
            segment = _core.Segment.create(nbytes)
            fd = segment.fd
        except Error as failure:
            error = str(failure)
    offer = json.loads(allgather(json.dumps({"pid": os.getpid(), "fd": fd, "error": error}).encode())[leader])
    error = offer["error"]
    if rank != leader and not error:
        try:
            segment = _core.Segment.open(offer["pid"], offer["fd"], nbytes)
        except Error as failure:
            error = str(failure)
    try:
        outcomes = allgather(error.encode())
    except Error:
        if leave and segment is not None:
            leave(segment)
        raise
    for member, outcome in enumerate(outcomes):
        if outcome:
            raise TransportError(f"{operation}: rank {member}: {outcome.decode()}")
    assert segment is not None
    segment.close_fd()  # all have it open: from here on it lives exactly as long as they do
    return segment
