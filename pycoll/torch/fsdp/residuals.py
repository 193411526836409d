"""Error feedback for one of FSDP2's parameter groups, whose buffer has only the parameters that got a gradient."""

import math
from collections.abc import Collection, Mapping
from typing import Any

import torch

from ...codec.zero_pages import assign, torch_zeros
from ...comm import Communicator
from ...training.gradients.bucket import Bucket
from ...training.gradients.compression import Compression
from ...training.gradients.reducer import Reducer
from ...training.gradients.store import View
from .buffers import Packing, Span


class Residuals:
    """Runs an FSDP2 parameter group's reduce-scatters, or its HSDP all-reduces, with error feedback.

    It keeps the residuals, and rearranges them whenever the set of parameters in FSDP2's buffer changes. Under a
    GradScaler they stay multiplied by the loss scale.

    names: maps each of torch's FSDPParams to its name. The names are the keys of the residuals.
    comm: the reduction's communicator, or None if the parameter group has no such reduction.
    """

    def __init__(self, compression: Compression | None, names: Mapping[Any, str], comm: Communicator | None) -> None:
        self.reducer = Reducer(compression, comm, is_hook=True, can_roll_back=False)
        self.store, self._compression, self._names = self.reducer.store, compression, names

    @property
    def scale(self) -> float:
        """The loss scale by which the residuals are multiplied."""
        return self.store.scale or 1.0

    def norm(self) -> float:
        """Returns the residuals' Euclidean norm, without the loss scale."""
        norms = (float(torch.linalg.vector_norm(each, dtype=torch.float32)) for each in self.store.tensors())
        return math.hypot(*norms) / self.scale

    def names_with_feedback(self) -> list[str]:
        """Returns the names of the parameters that get a residual."""
        compression = self._compression
        return [
            name
            for p, name in self._names.items()
            if compression and compression.feedback and compression.takes(p.sharded_param)
        ]

    def reduce(
        self,
        packing: Packing,
        rows: torch.Tensor,
        operator: Mapping[str, Any],
        step: int,
        out: torch.Tensor | None = None,
    ) -> None:
        """Reduce-scatters `rows` into `out`, or without `out` all-reduces flat shards in place. Collective.

        It is called once per backward pass for the parameter group, so each call counts as a whole pass of the Reducer.
        """
        reducer = self.reducer
        reducer.note_gradient()
        reducer.begin_pass()
        try:
            view, is_scattered = self._view_for(packing, rows), out is not None
            reducer.start(
                Bucket(rows, view, out=out, is_scattered=is_scattered, operator=operator, step=step), wait=True
            )
        finally:
            reducer.end_pass()

    def _view_for(self, packing: Packing, rows: torch.Tensor) -> View:
        store = self.store
        spans = {self._names[span.parameter]: span for span in packing.lossy}
        if store.views and list(store.views[0].layout.keys) != list(spans):
            store.retire(store.views[0])
        is_flat = rows.dim() == 1
        layout = _OwnShardLayout if is_flat else _ShardLayout
        view = store.views[0] if store.views else store.view(layout(spans, rows))
        if view.residual is not None:
            packing.clear_gaps(view.residual)
            for span in () if is_flat else packing.lossy:
                _clear_padding(view.residual[:, span.packed], span.parameter._orig_size.numel())
        return view

    def load(self, saved: Mapping[str, torch.Tensor], scale: float, feedback: Mapping[str, Any]) -> None:
        """Loads this parameter group's residuals from `saved`, which has the whole model's residuals by name.

        scale: the loss scale that the values in `saved` already include.
        feedback: the Reducer's saved state dict.
        """
        self.store.clear()
        self.reducer.load_state_dict(feedback)
        own = (name for name in self._names.values() if name in saved)
        self.store.load("residuals", {name: saved[name].to(self.store.dtypes["residuals"]) for name in own})
        self.store.scale = scale


class _ShardLayout:
    """The layout of a reduce-scatter's residual: one row per rank, with that rank's shard of each parameter.

    Shards are padded to be equally long.
    """

    def __init__(self, spans: Mapping[str, Span], like: torch.Tensor) -> None:
        self._spans, self._shape, self._device = spans, like.shape, like.device

    @property
    def keys(self) -> Collection[str]:
        return self._spans.keys()

    def zeros(self, dtype: torch.dtype) -> torch.Tensor:
        return torch_zeros(self._shape, dtype, self._device)

    def read(self, array: torch.Tensor, key: str) -> torch.Tensor:
        """Returns the whole residual of the parameter named `key`, without padding.

        It is a copy in host memory, so that the residuals of parameters without a gradient take no device memory.
        """
        span = self._spans[key]
        shape, dim = span.parameter._orig_size, span.parameter.fsdp_placement.dim
        shards = [row.view(span.parameter.padded_sharded_param_size) for row in array[:, span.packed]]
        return torch.cat(shards, dim).narrow(dim, 0, shape[dim]).cpu()

    def write(self, array: torch.Tensor, key: str, values: torch.Tensor) -> None:
        span = self._spans[key]
        shards = values.chunk(len(array), span.parameter.fsdp_placement.dim)
        for row, shard in zip(array[:, span.packed], shards, strict=False):  # The last ranks may have no shard.
            assign(row[: shard.numel()], shard.reshape(-1))


class _OwnShardLayout(_ShardLayout):
    """The layout of an HSDP all-reduce's residual: only this rank's shards, read and written with their padding."""

    def read(self, array: torch.Tensor, key: str) -> torch.Tensor:
        span = self._spans[key]
        return array[span.packed].view(span.parameter.padded_sharded_param_size).to("cpu", copy=True)

    def write(self, array: torch.Tensor, key: str, values: torch.Tensor) -> None:
        assign(array[self._spans[key].packed], values.reshape(-1))


def _clear_padding(rows: torch.Tensor, count: int) -> None:
    """Zeroes the padding after a parameter's `count` elements in its residual.

    Checkpoints do not store the padding, so it must not influence later steps.
    """
    full, rest = divmod(count, rows.shape[1])
    if full < len(rows):
        rows[full, rest:] = 0
        rows[full + 1 :] = 0
