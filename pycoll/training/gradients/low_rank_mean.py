"""Means of gradients by PowerSGD with a budget of bits, whose two all-reduces overlap the backward pass."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch

from ...codec.low_rank import LowRankRun
from ...comm import Communicator
from ...comm.internal import start_factored_mean
from ...errors import Error
from .layout import is_dense, stored_shape
from .mean import CompressedMean
from .overlap import BucketOverlap, on_stream
from .reducer import Reducer
from .store import View

_SAMPLE = 64  # A mask shows in so many rows and columns.


class LowRankMean(CompressedMean):
    """overlap: None where the caller waits at once."""

    def __init__(self, reducer: Reducer, view: View, overlap: BucketOverlap | None) -> None:
        super().__init__(reducer, view, overlap)
        self._shapes = [stored_shape(parameter) for parameter in view.layout.keys]
        self._is_first = True

    def start(self, comm: Communicator, flat: Any, matrices: list[torch.Tensor], step: int) -> Any:
        matrices = [matrix.view(shape) for matrix, shape in zip(matrices, self._shapes, strict=True)]
        options = self._reducer.options(self.view.feedback, step)
        if self._is_first:
            self._is_first = False
            self._warn_of_masks(options["codec"], comm.rank, matrices)
        if self._overlap is None:
            return start_factored_mean(comm, matrices, **options)
        self._overlap.send_ready()
        work = LowRankWork(start_factored_mean(comm, matrices, **options), comm, self._overlap, matrices[0])
        self._overlap.unfinished.append(work)
        return work

    def _warn_of_masks(self, codec: Any, rank: int, gradients: list[torch.Tensor]) -> None:
        """Factors keep whole rows and columns at zero, but not single elements."""
        for parameter, gradient in zip(self.view.layout.keys, gradients, strict=True):
            if rank != 0 or not (codec._rank_for(gradient.shape) and is_dense(parameter)):
                continue
            has_gradient = gradient[:_SAMPLE, :_SAMPLE] != 0
            is_zero = parameter.detach().as_strided(has_gradient.shape, gradient.stride()) == 0
            is_exposed = is_zero & has_gradient.any(0) & has_gradient.any(1, keepdim=True)
            if is_exposed.any() & ~(is_zero & has_gradient).any():
                warnings.warn(
                    f"{codec!r} gives a gradient to the masked weights of a matrix of shape {list(parameter.shape)}, "
                    'so they do not stay zero; apply the mask after each step, or use the codec "elias:2"',
                    stacklevel=1,
                )
                return


class LowRankWork:
    """A bucket under way. Its products are computed by the thread that trains, so only a wait() ends it.

    An error is kept for wait(), since a backward pass must not raise what the survivors of a failure recover from.
    """

    def __init__(self, run: Any, comm: Communicator, overlap: BucketOverlap, like: torch.Tensor) -> None:
        self._run, self._comm, self._overlap = run, comm, overlap
        self._stream = torch.cuda.current_stream(like.device) if like.is_cuda else None
        self._error: Error | None = None
        self._calls: list[Callable[[], None]] = []
        self.is_sent = not isinstance(run, LowRankRun)  # A ContinuingCommunicator runs all of it on its own thread.

    def has_short(self) -> bool:
        return self.is_sent or self._run.has_short()

    def send_long(self, duplicate: Communicator | None) -> None:
        if not self.is_sent:
            self.is_sent = True
            if duplicate:
                duplicate.timeout = self._comm.timeout  # A script may have changed it.
            self._try(lambda: self._run.send_long(duplicate or self._comm))

    def finish(self) -> None:
        self._try(self._run.wait)
        self._run = None
        while self._calls:
            self._calls.pop()()

    def wait(self, timeout: float | None = None) -> None:
        """The all-reduces have the communicator's timeout."""
        if not self.done():
            self._overlap.finish()
        if not self.done():
            raise Error(f"wait: on rank {self._comm.rank} an exception has interrupted the mean of these gradients")
        if self._error:
            raise self._error

    def done(self) -> bool:
        return self._run is None

    def exception(self) -> Error | None:
        return self._error

    def _when_done(self, call: Callable[[], None]) -> None:
        call() if self.done() else self._calls.append(call)

    def _try(self, call: Callable[[], None]) -> None:
        try:
            if self._error is None:
                with on_stream(self._stream):
                    call()
        except Error as error:
            self._error = error
