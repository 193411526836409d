"""Times all-reduces of synthetic gradients, from which codec="auto" predicts those of a step."""

from __future__ import annotations

import time
from typing import Any, NamedTuple

import numpy as np

from ..codec.feedback import Feedback
from ..comm import Communicator
from ..comm.internal import await_devices

_FIRST, _MOST = 1 << 14, 1 << 21  # These are elements.
_SECONDS = 0.02  # A shorter probe would measure the latency, and the burst that a rate limiter lets through.
WORTHWHILE = 1.5  # Unless int8 is so many times as fast as no codec, the processors are the limit and not the link.
_SURE_SECONDS = 0.2  # In a shorter probe, int8 may seem useless only because ranks have waited for a core.


class Link(NamedTuple):
    """dense, int8: seconds that such an all-reduce takes for each element. cost: seconds that the probe took.

    int8_coding, elias_coding: a rank's processor seconds for each element in encoding and decoding.
    """

    dense: float
    int8: float
    cost: float
    int8_coding: float = 0.0
    elias_coding: float = 0.0


def probe(comm: Communicator, like: Any, elements: int) -> Link:
    """The result is the same on all ranks. Collective. like: has the gradients' type and device. elements: theirs."""
    begin, most = time.perf_counter(), min(elements, _MOST)
    # Gaussian numbers gain as much from lossless compression as gradients do. Repeating them is no further gain.
    block = np.random.default_rng(comm.rank).standard_normal(min(most, _FIRST), np.float32)
    count = len(block)
    while True:
        x: Any = np.resize(block, count)
        x = x if isinstance(like, np.ndarray) else like.new_tensor(x)
        if getattr(x, "is_cuda", False):  # The first call of a size pins memory, which would pass for a slow link.
            _seconds(comm, x, None)
        dense = _seconds(comm, x, None)
        if dense < _SECONDS and count < most:
            count = min(most, int(count * min(16.0, 1.5 * _SECONDS / max(dense, 1e-6))))
            continue
        # Noise only ever adds time.
        dense = min(dense, _seconds(comm, x, None))
        int8, int8_coding = _encoded(comm, x, "int8")
        if dense >= min(WORTHWHILE * int8, _SURE_SECONDS) or count == most:
            break
        count = min(most, 4 * count)
    # Only a host's time is reported, and a GPU is far faster than any link that needs a codec.
    codings = [0.0, 0.0] if getattr(x, "is_cuda", False) else [int8_coding, _encoded(comm, x, "elias")[1]]
    cost, *codings = comm.allreduce(np.array([time.perf_counter() - begin, *codings]), "max").tolist()
    return Link(dense / count, int8 / count, cost, *(seconds / count for seconds in codings))


def _encoded(comm: Communicator, x: Any, codec: str) -> tuple[float, float]:
    """The seconds of an all-reduce with this codec, and this rank's of encoding and decoding."""
    feedback, whole, coding = Feedback(x), [], []
    for _ in range(2):
        whole.append(_seconds(comm, x, codec, feedback))
        coding.append(feedback.report["encode_seconds"] + feedback.report["decode_seconds"])
    return min(whole), min(coding)


def _seconds(comm: Communicator, x: Any, codec: str | None, feedback: Feedback | None = None) -> float:
    """The time of the rank that came last, which has not waited for another."""
    begin = time.perf_counter()
    comm.allreduce(x, "avg", codec=codec, feedback=feedback)
    await_devices(comm)
    return float(comm.allreduce(np.array([time.perf_counter() - begin]), "min")[0])
