"""Means of gradients by PowerSGD with a budget of bits, whose two all-reduces overlap the backward pass."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from ...codec.low_rank import LowRankRun
from ...comm.channel import Channel
from ...comm.internal import start_factored_mean
from ...errors import Error
from .bucket import Bucket
from .compression import Compression
from .layout import Layout, is_dense, stored_shape
from .overlap import BucketOverlap
from .streams import on_stream, stream_of

_STRAY_ZEROS = 2.0**-16  # A checkpoint in float16 has rounded less than this share of a matrix's weights to zero.


def arranged(compression: Compression, parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Orders a bucket's parameters. Those that are too narrow for low rank lie together, and so share a call."""
    codec: Any = compression.codec
    if not codec.has_encoded_factors:
        return list(parameters)
    return sorted(parameters, key=lambda parameter: not codec._rank_for(stored_shape(parameter)))


class ZeroWeights:
    """Finds the matrices with weights that are zero, as a mask leaves them. Factors would give these a gradient.

    All ranks have the same weights, and so find the same. Each search waits for a GPU.
    """

    def __init__(self) -> None:
        self._found: dict[torch.Tensor, tuple[int, bool]] = {}  # the number of zeros, and whether they count
        self._is_stale = False
        self.newly_masked: set[torch.Tensor] = set()  # These have got further zeros since an earlier search.

    def begin_pass(self) -> None:
        self._is_stale = True

    def of(self, matrices: Sequence[torch.Tensor]) -> list[bool]:
        """The first call of a pass searches all matrices that it has seen."""
        due = [*(self._found if self._is_stale else ()), *(each for each in matrices if each not in self._found)]
        self._is_stale = False
        counts = _count_nonzero(due) if due else []
        for matrix, count in zip(due, counts, strict=True):
            zeros = matrix.numel() - count
            if matrix in self._found and zeros > max(self._found[matrix][0], _STRAY_ZEROS * matrix.numel()):
                self.newly_masked.add(matrix)
            if matrix not in self._found or self._found[matrix][0] != zeros:
                self._found[matrix] = zeros, _has_mask(matrix.detach(), zeros)
        return [self._found[matrix][1] for matrix in matrices]


def _count_nonzero(matrices: Sequence[torch.Tensor]) -> list[int]:
    return torch.stack([each.detach().count_nonzero().to(matrices[0].device) for each in matrices]).tolist()


def _has_mask(matrix: torch.Tensor, zeros: int) -> bool:
    """Factors keep whole rows at zero, such as a table's for padding. Among zeros alone, a mask would not show."""
    stray = _STRAY_ZEROS * matrix.numel()
    if zeros <= stray or zeros == matrix.numel() or not is_dense(matrix):
        return zeros > stray
    rows, columns = stored_shape(matrix)
    empty_rows = rows - int(matrix.as_strided((rows, columns), (columns, 1)).any(1).sum())
    return zeros - empty_rows * columns > stray


class LowRankMean:
    """Averages the buckets of one layout."""

    def __init__(self, layout: Layout) -> None:
        self._parameters = list(layout.keys)
        self._shapes = [stored_shape(parameter) for parameter in self._parameters]

    def start(
        self, channel: Channel, overlap: BucketOverlap, zeros: ZeroWeights, bucket: Bucket, encoding: dict[str, Any]
    ) -> LowRankWork:
        """Sends the short factors. `overlap` sends the long ones once those have come."""
        matrices = [matrix.view(shape) for matrix, shape in zip(bucket.matrices, self._shapes, strict=True)]
        encoding["feedback"]._unfactored = {i for i, has_mask in enumerate(zeros.of(self._parameters)) if has_mask}
        if zeros.newly_masked and bucket.view and bucket.view.residual is not None:
            self._clear_masked(bucket.view.residual, zeros.newly_masked)
        overlap.send_ready()
        work = LowRankWork(start_factored_mean(channel, matrices, **encoding), channel, overlap, matrices[0])
        overlap.unfinished.append(work)
        return work

    def _clear_masked(self, residual: torch.Tensor, due: set[torch.Tensor]) -> None:
        """What earlier gradients have left for a weight would move it after the script has masked it."""
        parts = residual.split([parameter.numel() for parameter in self._parameters])
        for parameter, part in zip(self._parameters, parts, strict=True):
            if parameter in due:
                due.remove(parameter)
                weights = parameter.detach() if is_dense(parameter) else parameter.detach().contiguous()
                part.masked_fill_(weights.as_strided(part.shape, (1,)) == 0, 0)


class LowRankWork:
    """A bucket under way. Its products are computed by the thread that trains, so only a wait() ends it.

    An error is kept for wait(), since a backward pass must not raise what the survivors of a failure recover from.
    """

    def __init__(self, run: Any, channel: Channel, overlap: BucketOverlap, like: torch.Tensor) -> None:
        self._run, self._channel, self._overlap = run, channel, overlap
        self._stream = stream_of(like)
        self._error: Error | None = None
        self._calls: list[Callable[[], None]] = []
        self.is_sent = not isinstance(run, LowRankRun)  # A ContinuingCommunicator runs all of it on its own thread.

    def has_short(self) -> bool:
        return self.is_sent or self._run.has_short()

    def send_long(self, duplicate: Channel | None) -> None:
        if not self.is_sent:
            self.is_sent = True
            self._try(lambda: self._run.send_long(duplicate or self._channel))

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
            raise Error(f"wait: on rank {self._channel.rank} an exception has interrupted the mean of these gradients")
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
