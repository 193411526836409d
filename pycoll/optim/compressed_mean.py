"""Means of gradients by an encoded allreduce, with error feedback."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from ..codec.feedback import Feedback
from ..comm import Communicator
from ..trace.codec_span import CodecSpan
from .compression import Compression


class CompressedMean:
    """Averages the same gradients again and again; what encoding leaves out of them is added the next time.

    residual: of `count` elements, one after the other in the order of the gradients; None without error feedback.
    device: that has the gradients.
    """

    def __init__(self, how: Compression, count: int, device: torch.device) -> None:
        self._how = how
        dtype = torch.bfloat16 if how.residual == "bf16" else torch.float32
        self.residual = torch.zeros(count, dtype=dtype, device=device) if how.feedback else None
        self._feedback = Feedback(residual=self.residual)

    @property
    def report(self) -> dict[str, Any]:
        """How the last operation went on this rank."""
        return self._feedback.report

    @property
    def factors(self) -> dict[str, Any]:
        """What PowerSGD starts the next operation from; later operations leave the returned value as it is."""
        return _copied(self._feedback.factors)

    @factors.setter
    def factors(self, factors: dict[str, Any]) -> None:
        self._feedback.factors = _copied(factors)

    def saved_factors(self, keys: Sequence[Any]) -> dict[Any, torch.Tensor]:
        """Copies of PowerSGD's factors in host memory. keys: one for each matrix."""
        pairs = zip(keys, self._feedback.factors.get("q", ()), strict=False)
        return {key: torch.as_tensor(q).to("cpu", copy=True) for key, q in pairs if q is not None}

    def load_factors(self, keys: Sequence[Any], saved: dict[Any, torch.Tensor]) -> None:
        """Takes what saved_factors() gave. Matrices without a factor of their shape start afresh."""
        loaded = [saved[key].detach().cpu().float().numpy().copy() if key in saved else None for key in keys]
        self._feedback.factors = {"q": loaded}

    def start(self, comm: Communicator, flat: Any, matrices: list[torch.Tensor], step: int) -> Any:
        """Starts to average in place; returns the Work. The same memory is given twice, since PowerSGD is about
        matrices, and for all others a bucket is best one array: `flat`, or a list of such."""
        codec = self._how.codec.at(step)
        widens = codec.needs_matrices and any(matrix.dtype != torch.float32 for matrix in matrices)
        wide = matrices
        if widens:
            with CodecSpan("encode", codec):
                wide = [matrix.float() for matrix in matrices]
        work = comm.allreduce(
            wide if codec.needs_matrices else flat,
            op="avg",
            codec=codec,
            feedback=self._feedback,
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


def _copied(factors: dict[str, Any]) -> dict[str, Any]:
    # PowerSGD replaces the arrays in its list, and never writes to them.
    return {key: list(value) if isinstance(value, list) else value for key, value in factors.items()}
