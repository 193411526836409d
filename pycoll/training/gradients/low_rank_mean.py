"""Averages gradients with PowerSGD(bits=...), whose two all-reduces overlap the backward pass.

The matrix products between the two all-reduces run in the hooks of later buckets, so they need no thread. A hook never
waits, since another rank may start its buckets only in step(). Ranks therefore start the second all-reduces at
different points, on the duplicate communicator of overlap.py.

Embedding tables are factored too, since falling back to a two-bit quantizer would multiply their bytes. Only a matrix
with masked (zero) weights falls back: all ranks see the same zero weights without communicating, whereas the zeros of
their gradients differ.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch

from ...codec.low_rank import LowRankRun
from ...comm.channel import Channel
from ...comm.internal import start_factored_mean
from ...errors import Error
from .bucket import Bucket
from .compression import Compression
from .layout import Layout, stored_shape
from .overlap import BucketOverlap
from .streams import on_side_stream, on_stream, stream_of
from .zero_weights import Zeros, ZeroWeights, as_stored


def arranged(compression: Compression, parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Orders a bucket's parameters so that those too narrow to factor are adjacent, and share one all-reduce."""
    codec: Any = compression.codec
    if not codec.has_encoded_factors:
        return list(parameters)
    return sorted(parameters, key=lambda parameter: not codec._rank_for(stored_shape(parameter)))


class LowRankMean:
    """Averages the gradient buckets of one layout by low-rank factors."""

    def __init__(self, layout: Layout) -> None:
        self._parameters = list(layout.keys)
        self._shapes = [stored_shape(parameter) for parameter in self._parameters]

    def start(
        self, channel: Channel, overlap: BucketOverlap, zeros: ZeroWeights, bucket: Bucket, encoding: dict[str, Any]
    ) -> LowRankWork:
        """Starts the all-reduce of the bucket's short factors. `overlap` starts that of the long ones afterwards."""
        matrices = [matrix.view(shape) for matrix, shape in zip(bucket.matrices, self._shapes, strict=True)]
        found, feedback = zeros.of(self._parameters), encoding["feedback"]
        feedback._unfactored = {i for i, each in enumerate(found) if each.is_mask}
        if feedback.residual is not None and any(each.is_mask or each.rows is not None for each in found):
            self._clear_masked(feedback.residual, matrices, found)
        overlap.send_ready()
        correct = partial(zeros.clear_newly_masked, self._parameters, matrices)
        work = LowRankWork(start_factored_mean(channel, matrices, **encoding), channel, overlap, matrices[0], correct)
        overlap.unfinished.append(work)
        return work

    def _clear_masked(self, residual: torch.Tensor, gradients: list[torch.Tensor], found: list[Zeros]) -> None:
        """Clears the residual of masked weights, which would otherwise move them after the script has masked them.

        A weight that is zero but has a gradient is not masked. It may need its residual in order to move at all.
        """
        parts = residual.split([parameter.numel() for parameter in self._parameters])
        for parameter, gradient, part, zeros in zip(self._parameters, gradients, parts, found, strict=True):
            matrix = part.view(gradient.shape)
            if zeros.is_mask:
                matrix.masked_fill_((as_stored(parameter.detach()) == 0) & (gradient == 0), 0)
            elif (rows := zeros.rows) is not None:
                matrix[rows] = matrix[rows].where(gradient[rows].any(1, keepdim=True), 0)


class LowRankWork:
    """The handle of one bucket's pending low-rank mean. Only wait() ends it, since the training thread multiplies.

    Errors are stored and raised by wait(), not in the backward pass, so that surviving ranks can recover from the loss
    of a rank.

    correct: is called once the means are written.
    """

    def __init__(
        self, run: Any, channel: Channel, overlap: BucketOverlap, like: torch.Tensor, correct: Callable[[], None]
    ) -> None:
        self._run, self._channel, self._overlap, self._correct = run, channel, overlap, correct
        self._stream = stream_of(like)
        self._error: Error | None = None
        self._callbacks: list[Callable[[], None]] = []
        self.is_sent = not isinstance(run, LowRankRun)  # A ContinuingCommunicator runs all of it on its own thread.

    def has_short(self) -> bool:
        return self.is_sent or self._run.has_short()

    def has_long(self) -> bool:
        return isinstance(self._run, LowRankRun) and self._run.has_long()

    def send_long(self, duplicate: Channel | None, stream: Any) -> None:
        """Computes and sends the long factors. `stream` need wait for nothing but the short factors' all-reduce."""

        def send() -> None:
            with on_side_stream(stream):
                self._run.send_long(duplicate or self._channel)

        if not self.is_sent:
            self.is_sent = True
            self._run_keeping_error(send)

    def finish(self) -> None:
        self._run_keeping_error(self._run.wait)
        self._run_keeping_error(self._correct)
        self._run = None
        while self._callbacks:
            self._callbacks.pop()()

    def wait(self, timeout: float | None = None) -> None:
        """Finishes all pending low-rank buckets, and raises this bucket's error, if it has one.

        `timeout` is ignored; the communicator's timeout applies.
        """
        if not self.done():
            self._overlap.finish()
        if not self.done():
            raise Error(f"wait: on rank {self._channel.rank} an exception has interrupted the mean of these gradients")
        if self._error:
            raise self._error

    def done(self) -> bool:
        return self._run is None

    def exception(self) -> Error | None:
        return self._error

    def _when_done(self, call: Callable[[], None]) -> None:
        call() if self.done() else self._callbacks.append(call)

    def _run_keeping_error(self, call: Callable[[], None]) -> None:
        try:
            if self._error is None:
                with on_stream(self._stream):
                    call()
        except Error as error:
            self._error = error
