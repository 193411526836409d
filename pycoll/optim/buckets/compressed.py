"""Buckets whose gradients are sent compressed, with error feedback."""

from collections.abc import Callable, Container, Sequence
from typing import Any

import numpy as np
import torch

from ...base.logger import log
from ...comm import Communicator
from ...runtime.monitor.codec_span import CodecSpan
from ...training.gradients.bucket import Bucket
from ...training.gradients.layout import FlatLayout
from ...training.gradients.low_rank_mean import arranged
from ...training.gradients.reducer import Reducer
from . import Named, drop_non_finite_
from .base import BucketBase, Entry
from .dense import DenseBucket


class CompressedBucket(BucketBase):
    """A bucket of one dtype, without padding, that is averaged by a compressed all-reduce and keeps a residual."""

    def __init__(self, comm: Communicator, named: Sequence[Named], reducer: Reducer) -> None:
        super().__init__()
        assert reducer.compression
        self._comm, self._compression, self._reducer, store = comm, reducer.compression, reducer, reducer.store
        names = {parameter: name for name, parameter in named}
        named, first = [(names[parameter], parameter) for parameter in arranged(self._compression, names)], named[0][1]
        self._memory = torch.empty(sum(p.numel() for _, p in named), dtype=first.dtype, device=first.device)
        layout = FlatLayout.without_gaps([parameter for _, parameter in named])
        self.entries = [Entry(name, parameter, layout.read(self._memory, parameter)) for name, parameter in named]
        parts = self._memory.split([parameter.numel() for _, parameter in named])
        self._matrices = [part.view(p.shape) for part, (_, p) in zip(parts, named, strict=True)]
        self._bucket_index = len(store.views)  # Each compressed bucket has one view.
        self._feedback_view = store.view(layout, on_host=reducer.is_idle)
        self._velocity_plus_residual: Any = (
            None  # With momentum masking, velocity + residual of the all-reduce in flight.
        )
        self.waiting = len(named)
        self._sent_dense = False  # Some sparse payload of the last all-reduce was sent dense.

    def place_residual(self) -> None:
        """Keeps a GPU bucket's residual on the GPU while codec="auto" compresses, and in host memory otherwise."""
        residual, is_idle = self._feedback_view.residual, self._reducer.is_idle
        if residual is not None and not self._memory.is_cpu and residual.is_cpu != is_idle:
            self._feedback_view.move(None if is_idle else self._memory.device)

    def launch(self, reducer: Reducer) -> None:
        """Starts averaging. A parameter whose hook has not fired contributes its current gradient, or zeros."""
        if self.waiting:
            for entry in self.entries:
                if not entry.ready:
                    entry.fill()
        if self._feedback_view.velocity is not None:
            with CodecSpan("encode", self._compression.codec):
                self._correct_momentum(self._feedback_view.velocity)
        view = self._feedback_view
        bucket = Bucket(self._memory, view, self._matrices, step=view.step, number=self._bucket_index)
        bucket.is_hidden = self._bucket_index < len(reducer.store.views) - 1
        self._work = reducer.start(bucket)
        reducer.count_step(view)

    def _correct_momentum(self, velocity: torch.Tensor) -> None:
        velocity.mul_(self._compression.momentum).add_(self._memory)
        self._memory.copy_(velocity)
        if self._feedback_view.residual is not None and self._compression.masking and self._compression.codec.is_sparse:
            self._velocity_plus_residual = velocity + self._feedback_view.residual

    def keep(self) -> None:
        super().keep()
        self._feedback_view.back_up()

    def restore(self) -> None:
        super().restore()
        self._feedback_view.restore()

    def drop_backup(self) -> None:
        super().drop_backup()
        self._feedback_view.recycle_backup()

    def finish(self) -> None:
        """Waits for the averaged gradients, and resets the bucket for the next round."""
        super().finish()
        self._log_density()
        if self._feedback_view.velocity is not None:
            with CodecSpan("decode", self._compression.codec):
                self._mask_momentum(self._feedback_view.velocity)

    def _mask_momentum(self, velocity: torch.Tensor) -> None:
        drop_non_finite_(velocity)
        if self._velocity_plus_residual is not None and self._feedback_view.residual is not None:
            # What was sent has left the residual, except for what its format rounds away.
            sent = (self._feedback_view.residual.abs() * 2 <= self._velocity_plus_residual.abs()) & (
                self._velocity_plus_residual != 0
            )
            velocity.masked_fill_(sent, 0)
            self._velocity_plus_residual = None

    def _log_density(self) -> None:
        """Logs when a sparse codec begins or ceases to send some payloads dense, which it does if that is smaller."""
        report = self._feedback_view.feedback.report
        dense = report["dense_payloads"] > 0
        if dense != self._sent_dense:
            self._sent_dense = dense
            names = f"{self.entries[0].name} to {self.entries[-1].name}"
            density = report["sent"] / max(1, self._memory.numel())
            what = "some payloads are sent dense, which is smaller" if dense else "all payloads are sparse again"
            log.info("rank %d, bucket %s: at density %.3f %s", self._comm.rank, names, density, what)

    def stats(self) -> dict[str, Any]:
        """Returns the statistics of the last all-reduce, and the residual's norm."""
        report = self._feedback_view.feedback.report
        count = self._memory.numel()
        return {
            "parameters": [entry.name for entry in self.entries],
            "elements": count,
            "density": report["kept"] / count if count else 0.0,
            "residual_norm": self._reducer.store.residual_norm(self._feedback_view, torch.float64),
            **report,
        }


class UsedParameters:
    """Finds out which parameters of compressed buckets have a gradient on some rank, by an all-reduce of flags.

    A parameter that has once had a gradient keeps being updated from its residual, unless is_absent() is true for it on
    all ranks.

    carriers: dense buckets that append the is_absent() flags to their gradients, which saves a message in every step.
        Without any, the flags are sent on the communicator `duplicate`, concurrently with the gradients, instead of
        costing a round trip after them.
    """

    def __init__(
        self,
        comm: Communicator,
        entries: Sequence[Entry],
        carriers: Sequence[DenseBucket],
        is_absent: Callable[[torch.Tensor], bool],
    ) -> None:
        self._flag_buckets, self._is_absent = carriers, is_absent
        self.duplicate: Communicator | None = None
        self.all_watched = sum(len(bucket.watched) for bucket in carriers) == len(entries)
        self._comm = comm
        self._entries = entries
        self._has_had_gradient = np.zeros(len(entries), np.uint8)  # It has had a gradient, so it may have a residual.
        self._is_present = np.zeros(len(entries), np.uint8)
        self._all_present = False
        self._work: Any = None

    def seen(self) -> list[str]:
        """Returns the names of the parameters that have had a gradient on this rank."""
        return [entry.name for entry, seen in zip(self._entries, self._has_had_gradient, strict=True) if seen]

    def save(self) -> Callable[[], None]:
        """Saves which parameters have had a gradient, and returns a function that restores this state."""
        seen, all_present = self._has_had_gradient.copy(), self._all_present

        def restore() -> None:
            self._has_had_gradient[:] = seen
            self._all_present &= all_present  # move() may have cleared it since

        return restore

    def note(self, names: Container[str]) -> None:
        """Marks the named parameters as having had a gradient, as a checkpoint records it."""
        for i, entry in enumerate(self._entries):
            self._has_had_gradient[i] |= entry.name in names

    def note_gradients(self) -> None:
        """Marks the parameters that have a gradient now as having had one."""
        for i in np.flatnonzero(self._has_had_gradient == 0).tolist():
            self._has_had_gradient[i] = self._entries[i].parameter.grad is not None

    def launch(self) -> None:
        """Starts the all-reduce of the flags that say which parameters have a gradient.

        It is skipped once all parameters are known to have had one, if dense buckets carry the flags of all of them.
        """
        if self._all_present and self.all_watched:
            return
        self.note_gradients()
        for i, entry in enumerate(self._entries):
            self._is_present[i] = self._has_had_gradient[i] and not self._is_absent(entry.parameter)
        comm = self.duplicate if self.duplicate and self._all_present else self._comm
        self._work = comm.allreduce(self._is_present, op="max", wait=False)

    def wait(self) -> None:
        """Waits for the all-reduce of the flags. finish() must still be called."""
        if self._work:
            self._work.wait()

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`, whose ranks may not all know which parameters have had a gradient."""
        self._comm, self._all_present = comm, False

    def finish(self) -> None:
        """Sets .grad to the averaged gradient for each parameter that has a gradient only on other ranks."""
        if self._work:
            self._work.wait()
            self._work = None
            self._all_present |= bool(self._is_present.all())
        absent = set()
        if any(self._is_absent(entry.parameter) for entry in self._entries):  # Reading the flags would block on a GPU.
            absent = {parameter for bucket in self._flag_buckets for parameter in bucket.absent_on_all_ranks()}
        for entry, present in zip(self._entries, self._is_present, strict=True):
            if entry.parameter.grad is None and present and entry.parameter not in absent:
                entry.parameter.grad = entry.view
