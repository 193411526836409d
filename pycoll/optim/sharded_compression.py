"""A sharded bucket whose gradients, or whose parameters' changes, travel encoded."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ..codec.feedback import Feedback
from ..comm import Communicator
from ..comm.internal import await_devices
from .buckets import Named, view_of
from .compression import Compression
from .loss_scaling import LossScaling, spread_overflow_
from .shard_codecs import block_of
from .sharded_bucket import BounceBuffers, Layout, Piece, ShardedBucket


@dataclass
class Codecs:
    """Of a ShardedOptimizer; its buckets share them."""

    gradients: Compression | None = None
    weights: Compression | None = None
    scaling: LossScaling | None = None
    step: int = 0  # of random numbers and schedules: the optimizer's steps so far

    def __bool__(self) -> bool:
        return bool(self.gradients or self.weights)

    def of(self, parameter: torch.Tensor) -> tuple[Compression | None, Compression | None]:
        """Those that take the parameter: for its gradient, and for its values."""
        gradients, weights = (how if how and how.takes(parameter) else None for how in (self.gradients, self.weights))
        return gradients, weights

    def block(self, parameter: torch.Tensor) -> int:
        """Elements, at a multiple of which the parameter is to begin."""
        return math.lcm(*map(block_of, self.of(parameter)))

    def options(self, how: Compression) -> dict[str, Any]:
        """Of a collective of this step."""
        return {"codec": how.codec.at(self.step), "step": self.step, "intra_node": how.intra_node}


class CompressedShardedBucket(ShardedBucket):
    """Gradients are scattered with error feedback. Of parameters, the difference to what all ranks hold is gathered
    (SDP4Bit, Jia et al., arXiv 2410.15526): it is far smaller than they are, and so is its rounding error.

    All ranks hold the same parameters. What these lack of the exact ones is their owner's lag, which it adds before an
    update. So the optimizer steps exact values, and yet a change that the user makes to the model stands.
    """

    def __init__(
        self,
        comm: Communicator,
        named: Sequence[Named],
        layout: Layout,
        buffers: BounceBuffers,
        keeps: bool,
        keepers: Sequence[int],
        *,
        codecs: Codecs,
    ) -> None:
        super().__init__(comm, named, layout, buffers, keeps, keepers)
        self._codecs = codecs
        self._for_gradients, self._for_weights = how, _ = codecs.of(named[0][1])
        self._gaps = _gaps_of(layout, named).to(self._memory.device)
        dtype = torch.bfloat16 if how and how.residual == "bf16" else torch.float32
        self.residual = torch.zeros_like(self._memory, dtype=dtype) if how and how.feedback else None
        self._feedback = Feedback(residual=self.residual)
        self._residual_before: torch.Tensor | None = None  # where a round may be repeated
        self._aside: list[tuple[torch.Tensor, torch.Tensor]] = []  # residuals that sit this round out, and their values
        updated = [comm.rank, *self._kept_for] if self._for_weights else []
        self._lags = {rank: torch.zeros_like(self._chunks[rank], dtype=torch.float32) for rank in updated}
        self._shared: dict[int, torch.Tensor] = {}  # from an update to its gather: chunks as the other ranks hold them

    @property
    def has_lags(self) -> bool:
        return bool(self._lags)

    def residual_views(self) -> dict[str, torch.Tensor]:
        """Views of the residual in the shapes of parameters, by their names."""
        if self.residual is None:
            return {}
        places = zip(self.entries, self._begins, strict=True)
        return {entry.name: view_of(self.residual, begin, entry.parameter) for entry, begin in places}

    def lags(self) -> Iterator[tuple[Piece, torch.Tensor]]:
        """This rank's pieces, each with a flat view of its lag."""
        for piece in self.pieces if self._lags else ():
            first = piece.own.storage_offset() - self._chunk.storage_offset()
            yield piece, self._lags[self._comm.rank][first : first + piece.end - piece.begin]

    def stats(self) -> dict[str, Any] | None:
        """Of the last reduce-scatter; None if that has no codec."""
        if not self._for_gradients:
            return None
        report = self._feedback.report
        norm = 0 if self.residual is None else torch.linalg.vector_norm(self.residual, dtype=torch.float32)
        return {
            "parameters": [entry.name for entry in self.entries],
            "elements": sum(entry.parameter.numel() for entry in self.entries),
            "residual_norm": float(norm),
            **{key: report[key] for key in ("wire_bytes", "encode_seconds", "wire_seconds", "decode_seconds")},
        }

    # Gradients.

    def _scatter(self, memory: torch.Tensor) -> Any:
        if not self._for_gradients:
            return super()._scatter(memory)
        # What lies between parameters has a say in their scales, and is in no checkpoint.
        memory.index_fill_(0, self._gaps, 0)
        if self.residual is not None:
            self.residual.index_fill_(0, self._gaps, 0)
            # A parameter that no rank has a gradient for is skipped, and what was sent for it would be lost.
            places = zip(self.entries, self._begins, strict=True)
            absent = [view_of(self.residual, begin, entry.parameter) for entry, begin in places if not entry.present]
            self._aside = [(view, view.clone()) for view in absent]
            for view, _ in self._aside:
                view.zero_()
        if self._codecs.scaling and self._codecs.scaling.scale is not None:
            spread_overflow_(memory)
        options = self._codecs.options(self._for_gradients)
        return self._comm.reduce_scatter(
            memory, self._means, "avg", counts=self._counts, feedback=self._feedback, wait=False, **options
        )

    def finish(self) -> None:
        super().finish()
        for view, values in self._aside:
            view.add_(values)
        self._aside = []

    def keep(self) -> None:
        super().keep()
        self._residual_before = None if self.residual is None else self.residual.clone()

    def restore(self) -> None:
        super().restore()
        if self.residual is not None and self._residual_before is not None:
            self.residual.copy_(self._residual_before)
        self._aside = []

    def let_go(self) -> None:
        super().let_go()
        self._residual_before = None

    # Parameters.

    def begin_update(self) -> None:
        self._shared = self._shared or {rank: self._chunks[rank].clone() for rank in self._lags}
        self.make_exact()

    def make_exact(self) -> None:
        for rank, lag in self._lags.items():
            self._chunks[rank].add_(lag)
            lag.zero_()

    def copy_lags(self) -> list[Any]:
        return self._to_keeper(self._lags) if self._lags else []

    def replicas(self, *, means: bool) -> list[torch.Tensor]:
        return super().replicas(means=means) if means or not self._shared else []  # Differences land elsewhere.

    def gather(self) -> Any:
        if not self._shared or not self._for_weights:  # also where all was divided anew since the update
            return super().gather()
        torch.autograd.graph.increment_version([entry.parameter for entry in self.entries])
        differences = self._buffers.take()[: self._memory.numel()]  # Gradients have been applied.
        own = torch.sub(
            self._chunk, self._shared[self._comm.rank], out=differences.split(self._counts)[self._comm.rank]
        )
        differences.index_fill_(0, self._gaps, 0)
        self._comm.allgather(own, differences, counts=self._counts, **self._codecs.options(self._for_weights))
        await_devices(self._comm)  # Nothing of an operation that fails may be added.
        for rank, lag in self._lags.items():
            lag.copy_(self._chunks[rank])
            self._chunks[rank].copy_(self._shared[rank])
        self._memory.add_(differences)
        for rank, lag in self._lags.items():
            lag.sub_(self._chunks[rank])
        self._shared = {}
        return None


def _gaps_of(layout: Layout, named: Sequence[Named]) -> torch.Tensor:
    """The indices of the elements that belong to no parameter."""
    places = sorted((begin, begin + p.numel()) for begin, (_, p) in zip(layout.begins, named, strict=True))
    ends, begins = [0, *(end for _, end in places)], [*(begin for begin, _ in places), layout.count]
    return torch.cat([torch.arange(end, begin) for end, begin in zip(ends, begins, strict=True)])
