"""A sharded bucket that compresses its gradients, or the changes of its parameters, before sending them."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from ...comm import Communicator
from ...comm.internal import await_devices
from ...training.gradients.argument import block_of
from ...training.gradients.bucket import Bucket
from ...training.gradients.compression import Compression
from ...training.gradients.layout import FlatLayout
from ...training.gradients.reducer import Reducer
from ..buckets import Named
from ..checks.samples import sample_indices, sample_of
from .bucket import BounceBuffers, Layout, Piece, ShardedBucket


class Codecs:
    """The compression of a ShardedOptimizer's gradients and weights, which its buckets share."""

    def __init__(self, gradients: Compression | None, weights: Compression | None) -> None:
        self.gradients, self.weights = gradients, weights
        self.reducer = Reducer(gradients)
        self.store = self.reducer.store  # Its step counts the optimizer's, and serves both codecs.

    def __bool__(self) -> bool:
        return bool(self.gradients or self.weights)

    def of(self, parameter: torch.Tensor) -> tuple[Compression | None, Compression | None]:
        """Returns the compressions that apply to the parameter's gradient and to its values, or None for either."""
        gradients, weights = (
            compression if compression and compression.takes(parameter) else None
            for compression in (self.gradients, self.weights)
        )
        return gradients, weights

    def block(self, parameter: torch.Tensor) -> int:
        """Returns the alignment, in elements, that the codecs need for the parameter."""
        return math.lcm(*map(block_of, self.of(parameter)))

    def options(self, compression: Compression) -> dict[str, Any]:
        """Returns the keyword arguments that make this step's all-gather of weights use `compression`."""
        return {
            "codec": compression.codec.at(self.store.step),
            "step": self.store.step,
            "intra_node": compression.intra_node,
        }


class CompressedShardedBucket(ShardedBucket):
    """A sharded bucket that compresses its gradients' reduce-scatter, its parameters' all-gather, or both.

    The reduce-scatter uses error feedback. The all-gather sends the difference between the updated parameters and those
    that all ranks hold (SDP4Bit, Jia et al., arXiv 2410.15526). That is far smaller than the parameters, and so is its
    rounding error.

    All ranks hold the same rounded parameters. A shard's owner keeps the "lag", exact minus rounded values, and adds it
    before an update. So the optimizer steps exact values, and yet a change that the user makes to the model is
    preserved. A parameter without a gradient keeps its lag for a later step, and an overwritten parameter loses it.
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
        self._gradient_compression, self._weight_compression = codecs.of(named[0][1])
        self._padding_indices = _padding_indices_of(layout, named).to(self._memory.device)
        offsets = {parameter: begin for (_, parameter), begin in zip(named, layout.begins, strict=True)}
        # After resharding, the new view takes over the residuals of the old one.
        self._feedback_view = (
            codecs.store.view(FlatLayout(offsets, layout.count)) if self._gradient_compression else None
        )
        # Views of the residuals that are not sent in this round, with their values.
        self._withheld_residuals: list[tuple[torch.Tensor, torch.Tensor]] = []
        updated = [comm.rank, *self._kept_for] if self._weight_compression else []
        self._lags = {rank: torch.zeros_like(self._chunks[rank], dtype=torch.float32) for rank in updated}
        # From an update to its gather, these are the chunks as the other ranks hold them.
        self._chunks_before_update: dict[int, torch.Tensor] = {}
        # In the same span, these are views of the lags that are not applied, with their values.
        self._withheld_lags: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._updated_pieces = [*self.pieces, *self.copies] if self._lags else []
        self._sample_indices_by_piece = [self._sample_indices_of(piece) for piece in self._updated_pieces]
        self._sample_indices = torch.cat([self._padding_indices[:0], *self._sample_indices_by_piece])
        self._samples: torch.Tensor | None = None  # The values at these places after the last update.

    @property
    def has_lags(self) -> bool:
        return bool(self._lags)

    def lags(self) -> Iterator[tuple[Piece, torch.Tensor]]:
        """Yields this rank's parameter shards, each with a flat view of its lag (exact minus rounded weights)."""
        for piece in self.pieces if self._lags else ():
            yield piece, self._lag_of(piece)

    def _lag_of(self, piece: Piece) -> torch.Tensor:
        first = piece.own.storage_offset() - self._chunks[piece.rank].storage_offset()
        return self._lags[piece.rank][first : first + piece.end - piece.begin]

    def _sample_indices_of(self, piece: Piece) -> torch.Tensor:
        first = piece.own.storage_offset() - self._memory.storage_offset()
        return first + sample_indices(piece.own.numel(), self._memory.device)

    def forget_samples(self) -> None:
        """Skips the next check for overwritten weights, which would drop rounding errors loaded from a checkpoint."""
        self._samples = None

    def stats(self) -> dict[str, Any] | None:
        """Returns the statistics of the last reduce-scatter, or None if that has no codec."""
        if not self._feedback_view:
            return None
        report = self._feedback_view.feedback.report
        return {
            "parameters": [entry.name for entry in self.entries],
            "elements": sum(entry.parameter.numel() for entry in self.entries),
            "residual_norm": self._codecs.store.residual_norm(self._feedback_view, torch.float32),
            **{key: report[key] for key in ("wire_bytes", "encode_seconds", "wire_seconds", "decode_seconds")},
        }

    # Gradients.

    def _scatter(self, reducer: Reducer, bucket: Bucket) -> Any:
        if not self._feedback_view:
            return super()._scatter(reducer, bucket)
        # The padding between parameters would affect their scales, and no checkpoint has it.
        bucket.gradients.index_fill_(0, self._padding_indices, 0)
        bucket.view, residual = self._feedback_view, self._feedback_view.residual
        if residual is not None:
            residual.index_fill_(0, self._padding_indices, 0)
        if residual is not None and reducer.holds_gradients:
            # A parameter that no rank has a gradient for is skipped, and what was sent for it would be lost.
            absent = [
                self._feedback_view.layout.read(residual, entry.parameter)
                for entry in self.entries
                if not entry.present
            ]
            self._withheld_residuals = [(view, view.clone()) for view in absent]
            for view, _ in self._withheld_residuals:
                view.zero_()
        return reducer.start(bucket)

    def finish(self) -> None:
        super().finish()
        for view, values in self._withheld_residuals:
            view.add_(values)
        self._withheld_residuals = []

    def keep(self) -> None:
        super().keep()
        if self._feedback_view:
            self._feedback_view.back_up()

    def restore(self) -> None:
        super().restore()
        if self._feedback_view:
            self._feedback_view.restore()
        self._withheld_residuals = []

    def drop_backup(self) -> None:
        super().drop_backup()
        if self._feedback_view:
            self._feedback_view.free_backup()

    # Parameters.

    def begin_update(self) -> None:
        self._chunks_before_update = self._chunks_before_update or {
            rank: self._chunks[rank].clone() for rank in self._lags
        }
        self._drop_stale_lags()
        self._restore_withheld_lags()  # The wrapped optimizer may have raised in the last update.
        idle = [self._lag_of(piece) for piece in self._updated_pieces if piece.own.grad is None]
        waiting = [(lag, lag.clone()) for lag in idle]
        for lag in idle:
            lag.zero_()
        self.make_exact()
        self._withheld_lags = waiting

    def _drop_stale_lags(self) -> None:
        """Zeroes the lags (exact minus rounded weights) of the parameter shards that the script has overwritten.

        A piece counts as overwritten if most sampled elements have moved by more than the largest sampled lag. A clamp
        or a uniform shift does not count.
        """
        before, self._samples = self._samples, None
        if before is None or (now := self._memory.take(self._sample_indices)).equal(before):
            return
        moves = (now - before).split([len(places) for places in self._sample_indices_by_piece])
        for piece, moved in zip(self._updated_pieces, moves, strict=True):
            lag = self._lag_of(piece)
            if len(moved) and 2 * ((moved - moved.median()).abs() > sample_of(lag).abs().max()).sum() > len(moved):
                lag.zero_()

    def _restore_withheld_lags(self) -> None:
        for lag, values in self._withheld_lags:
            lag.add_(values)
        self._withheld_lags = []

    def make_exact(self) -> None:
        self._restore_withheld_lags()
        for rank, lag in self._lags.items():
            self._chunks[rank].add_(lag)
            lag.zero_()

    def copy_lags(self) -> list[Any]:
        return self._to_keeper(self._lags) if self._lags else []

    def replicas(self, *, means: bool) -> list[torch.Tensor]:
        # Differences land elsewhere.
        return super().replicas(means=means) if means or not self._chunks_before_update else []

    def gather(self) -> Any:
        # `_chunks_before_update` is also empty after resharding since the update.
        if not self._chunks_before_update or not self._weight_compression:
            return super().gather()
        torch.autograd.graph.increment_version([entry.parameter for entry in self.entries])
        differences = self._buffers.take()[: self._memory.numel()]  # Gradients have been applied.
        own = torch.sub(
            self._chunk,
            self._chunks_before_update[self._comm.rank],
            out=differences.split(self._counts)[self._comm.rank],
        )
        differences.index_fill_(0, self._padding_indices, 0)
        self._comm.allgather(own, differences, counts=self._counts, **self._codecs.options(self._weight_compression))
        await_devices(self._comm)  # Nothing of an operation that fails may be added.
        for rank, lag in self._lags.items():
            lag.copy_(self._chunks[rank])
            self._chunks[rank].copy_(self._chunks_before_update[rank])
        self._memory.add_(differences)
        for rank, lag in self._lags.items():
            lag.sub_(self._chunks[rank])
        self._restore_withheld_lags()
        self._chunks_before_update, self._samples = {}, self._memory.take(self._sample_indices)
        return None


def _padding_indices_of(layout: Layout, named: Sequence[Named]) -> torch.Tensor:
    """Returns the indices of the elements that belong to no parameter."""
    places = sorted((begin, begin + p.numel()) for begin, (_, p) in zip(layout.begins, named, strict=True))
    ends, begins = [0, *(end for _, end in places)], [*(begin for begin, _ in places), layout.count]
    return torch.cat([torch.arange(end, begin) for end, begin in zip(ends, begins, strict=True)])
