"""Error feedback for one of FSDP2's parameter groups, whose buffer has only the parameters that got a gradient."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ..codec.feedback import Feedback
from ..optim.compression import Compression
from .fsdp_buffers import Packing, Span


class Residuals:
    """What this rank has not sent of its gradients, multiplied by `scale` as these are under a GradScaler.

    names: of torch's FSDPParams.
    """

    def __init__(self, how: Compression | None, names: Mapping[Any, str]) -> None:
        self._wanted = bool(how and how.feedback)
        self._dtype = torch.bfloat16 if how and how.residual == "bf16" else torch.float32
        self._names = names
        self.scale = 1.0
        self._spans: list[Span] = []  # of the last reduce-scatter
        self._rows = torch.empty(0)  # as that had them
        self._resting: dict[str, torch.Tensor] = {}  # of other parameters, in their shapes

    def feedback_for(self, packing: Packing, rows: torch.Tensor, scale: float) -> Feedback | None:
        """For the encoded rows of a reduce-scatter. scale: by which their gradients are multiplied."""
        if not self._wanted:
            return None
        if scale != self.scale:
            # A scaler lowers its scale when it skips a step, of whose gradients nothing may come later.
            for residual in self.tensors():
                residual.zero_() if scale < self.scale else residual.mul_(scale / self.scale)
            self.scale = scale
        if [id(span.parameter) for span in packing.lossy] != [id(span.parameter) for span in self._spans]:
            self._rearrange(packing.lossy, rows)
        packing.clear_gaps(self._rows)
        for span in self._spans:
            _clear_padding(self._rows[:, span.packed], span.parameter._orig_size.numel())
        return Feedback(residual=self._rows)

    def tensors(self) -> list[torch.Tensor]:
        """All of them; not copies."""
        return [self._rows, *self._resting.values()]

    def by_name(self) -> dict[str, torch.Tensor]:
        """Copies in host memory, of the shapes of whole parameters."""
        saved = {name: residual.clone() for name, residual in self._resting.items()}
        for span in self._spans:
            saved[self._names[span.parameter]] = _whole(self._rows[:, span.packed], span.parameter).to("cpu", copy=True)
        return saved

    def load(self, saved: Mapping[str, torch.Tensor], scale: float) -> None:
        """Takes its own parameters' of what by_name() gave."""
        self._spans, self._rows, self.scale = [], torch.empty(0), scale
        self._resting = {name: saved[name].to(self._dtype) for name in self._names.values() if name in saved}

    def _rearrange(self, spans: list[Span], like: torch.Tensor) -> None:
        self._resting = self.by_name()
        self._spans, self._rows = spans, torch.zeros_like(like, dtype=self._dtype)
        for span in spans:
            if (whole := self._resting.pop(self._names[span.parameter], None)) is not None:
                shards = whole.chunk(len(like), span.parameter.fsdp_placement.dim)
                for row, shard in zip(self._rows[:, span.packed], shards, strict=False):  # The last may have none.
                    row[: shard.numel()] = shard.reshape(-1)


def _whole(rows: torch.Tensor, parameter: Any) -> torch.Tensor:
    """A tensor of the parameter's shape from its shards, which are padded to be equally long."""
    shape, dim = parameter._orig_size, parameter.fsdp_placement.dim
    shards = [row.view(parameter.padded_sharded_param_size) for row in rows]
    return torch.cat(shards, dim).narrow(dim, 0, shape[dim])


def _clear_padding(rows: torch.Tensor, count: int) -> None:
    """No checkpoint has what lies behind a parameter's `count` elements, so it must not bear on the next step."""
    full, rest = divmod(count, rows.shape[1])
    if full < len(rows):
        rows[full, rest:] = 0
        rows[full + 1 :] = 0
