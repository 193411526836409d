"""Means of gradients by an encoded allreduce, with error feedback."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...comm import Communicator
from ...trace.codec_span import CodecSpan
from ..feedback.store import View
from . import Compression

if TYPE_CHECKING:
    import torch

    from .overlap import BucketOverlap


class CompressedMean:
    """Averages the gradients of a view's parameters in every step, and adds what encoding left out to the next.

    number: of the bucket, by which `overlap` chooses its communicator.
    """

    def __init__(self, how: Compression, view: View, overlap: BucketOverlap | None = None, number: int = 0) -> None:
        self._how, self.view, self._overlap, self._number = how, view, overlap, number

    def start(self, comm: Communicator, flat: Any, matrices: list[torch.Tensor], step: int) -> Any:
        """Starts to average in place; returns the Work. The same memory is given twice, since PowerSGD is about
        matrices, and for all others a bucket is best one array: `flat`, or a list of such."""
        codec = self._how.codec.at(step)
        if codec is None:  # "auto" has chosen none.
            return comm.allreduce(flat, op="avg", wait=False)
        widens = codec.needs_matrices and any(matrix.itemsize != 4 for matrix in matrices)
        wide = matrices
        if widens:
            with CodecSpan("encode", codec):
                wide = [matrix.float() for matrix in matrices]
        if self._overlap:
            comm = self._overlap.communicator(comm, self._number)
        work = comm.allreduce(
            wide if codec.needs_matrices else flat,
            op="avg",
            codec=codec,
            feedback=self.view.feedback,
            step=step,
            intra_node=self._how.intra_node,
            wait=False,
        )
        return _Widened(work, wide, matrices) if widens else work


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
