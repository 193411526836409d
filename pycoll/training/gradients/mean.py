"""Means of gradients by an encoded allreduce, with error feedback."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...comm import Communicator
from ...comm.internal import start_factored_mean
from ...runtime.monitor.codec_span import CodecSpan
from .reducer import Reducer
from .store import View

if TYPE_CHECKING:
    import torch

    from .overlap import BucketOverlap


class CompressedMean:
    """Averages the gradients of a view's parameters in every step, and adds what encoding left out to the next.

    number: of the bucket, by which `overlap` chooses its communicator.
    """

    def __init__(self, reducer: Reducer, view: View, overlap: BucketOverlap | None = None, number: int = 0) -> None:
        self._reducer, self.view, self._overlap, self._number = reducer, view, overlap, number

    def start(self, comm: Communicator, flat: Any, matrices: list[torch.Tensor], step: int) -> Any:
        """Starts to average in place; returns the Work. The same memory is given twice, since PowerSGD is about
        matrices, and for all others a bucket is best one array: `flat`, or a list of such."""
        options = self._reducer.options(self.view.feedback, step)
        if not options:
            return comm.allreduce(flat, op="avg", wait=False)
        comm = self._overlap.communicator(comm, self._number) if self._overlap else comm
        return start_encoded(comm, flat, matrices, options)


def start_encoded(comm: Communicator, flat: Any, matrices: list[torch.Tensor], options: dict[str, Any]) -> Any:
    """As CompressedMean.start(). options: those of an allreduce with a codec."""
    codec = options["codec"]
    if not codec.needs_matrices:
        return comm.allreduce(flat, op="avg", wait=False, **options)
    if all(matrix.itemsize == 4 for matrix in matrices):
        return start_factored_mean(comm, matrices, **options)
    with CodecSpan("encode", codec):
        wide = [matrix.float() for matrix in matrices]
    return _Widened(start_factored_mean(comm, wide, **options), wide, matrices)


class _Widened:
    """An operation on float32 copies of 16-bit matrices, which get the result when it is waited for."""

    def __init__(self, work: Any, wide: list[torch.Tensor], matrices: list[torch.Tensor]) -> None:
        self._work, self._pairs = work, list(zip(matrices, wide, strict=True))

    def wait(self) -> None:
        self._work.wait()
        with CodecSpan("decode"):
            for matrix, wide in self._pairs:
                matrix.copy_(wide)
        self._pairs = []
