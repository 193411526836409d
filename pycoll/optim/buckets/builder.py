"""Makes the buckets of a DistributedOptimizer, and makes them anew when their order, size or parameters change."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from ..group import Group
from ..parameters.parameter_set import ParameterSet
from . import Named, plan
from .codec_buckets import CodecBuckets
from .dense import dense_bucket
from .order import BucketOrder
from .queue import BucketQueue


class BucketBuilder:
    """Builds and rebuilds the gradient buckets in `queue`, and keeps their layout the same on all ranks.

    Building buckets is collective, whereas loading a checkpoint is not, and a gradient hook must not block. So if a
    loaded checkpoint needs another layout, the next round of averaging launches no bucket until agree() has run.

    codec: builds the buckets if some gradients may be compressed; otherwise None.
    """

    def __init__(
        self,
        group: Group,
        parameters: ParameterSet,
        queue: BucketQueue[Any],
        bucket_bytes: int,
        codec: CodecBuckets | None,
    ) -> None:
        self._group, self._queue, self._bucket_bytes, self.codec = group, queue, bucket_bytes, codec
        is_cpu = all(parameter.is_cpu for _, parameter in parameters.named())
        self.order = BucketOrder(parameters)
        #: The codec whose buckets are in the queue. Until "auto" first chooses one, they are those of dense training,
        #: with the same speed and bits. The codec's own take no host memory until written, but do take GPU memory.
        self.active = None if codec and codec.reducer.auto and is_cpu and not group.recovery else codec
        self._inactive_buckets: list[Any] = []  # The codec's own buckets wait here until then.
        self._built_layout: object = None  # What _wanted_layout() returned when the present buckets were built.
        self.is_stale = False  # The present round needs other buckets.

    def add(self) -> None:
        """Rebuilds the buckets to include newly added parameters. Collective."""
        self.order.add()
        self._run_with_recovery(self._build)

    # A round.

    def begin_round(self) -> None:
        """Adopts a loaded checkpoint's bucket layout and the choice of codec="auto", unless averaging has started."""
        if self._queue.is_started:
            return
        self._apply_loaded()
        if self.codec and not (self.active or self.codec.reducer.is_idle):
            self._queue.replace(self._inactive_buckets)
            self.active, self._inactive_buckets = self.codec, []
        if self.active:
            self.active.place_residuals()

    def before_launching(self) -> None:
        """Rebuilds the buckets if a loaded checkpoint needs another layout. Collective: not for use in a hook."""
        if self.is_stale:
            self._run_with_recovery(self.agree)
        if self.codec and not self.active:
            self.codec.count_dense_round()

    def end_round(self) -> None:
        """Rebuilds the buckets in the order in which gradients arrived, if they then launch earlier. Collective."""
        if self.order.end_round(self.active.plan if self.active else self._plan_dense):
            self._run_with_recovery(self._build)

    def after_choice(self) -> None:
        """Opens a second communicator if the codec that codec="auto" has just chosen benefits from one. Collective."""
        if self.codec:
            self.codec.open_overlap(self._group.comm)

    # What ranks have loaded.

    @property
    def changes_results(self) -> bool:
        """Whether results may depend on the bucket layout, as they do with a codec or on more than two ranks."""
        return bool(self.codec) or self._group.comm.size > 2

    def broadcast(self, root: int) -> None:
        """Adopts rank `root`'s bucket order and size for the next round. Collective."""
        sizes = self.codec.sizes if self.codec else None
        order, least = self._group.comm.broadcast_object((self.order.next_state, sizes and sizes.least), root)
        self.order.load(order)
        if sizes:
            sizes.use(least)

    def agree(self) -> None:
        """Makes all ranks adopt rank 0's bucket order and size. No bucket may be in flight. Collective."""
        self.broadcast(0)
        self._apply_loaded()
        if self._group.comm.allreduce(np.array([self.is_stale], np.uint8), "max")[0]:
            self._build()

    def close(self) -> None:
        """Frees the codec's buckets, if codec="auto" has never put them into the queue."""
        self._inactive_buckets = []

    # Helpers.

    def _apply_loaded(self) -> None:
        self.order.take_loaded()
        if self.codec:
            self.codec.take_size()
        self.is_stale = self._wanted_layout() != self._built_layout

    def _wanted_layout(self) -> object:
        return self.order.state.forward, self.codec and self.codec.least

    def _plan_dense(self, named: list[Named]) -> list[list[Named]]:
        return plan(named, self._bucket_bytes)

    @torch.inference_mode(False)  # A script may step in that mode, whose tensors no backward pass can write to.
    def _build(self) -> None:
        comm, named, continues = self._group.comm, self.order.named(), bool(self._group.recovery)
        buckets = self.codec.build(comm, named) if self.codec else []
        if not self.active:
            self._inactive_buckets, planned = buckets, self._plan_dense(named) if comm.size > 1 or continues else []
            buckets = [dense_bucket(comm, members, continues=continues) for members in planned]
        self._queue.replace_with_gradients(buckets)
        self._built_layout, self.is_stale = self._wanted_layout(), False

    def _run_with_recovery(self, work: Callable[[], None]) -> None:
        """Runs collective `work` that rebuilds the buckets. If a rank is lost, restores the old buckets and repeats it.

        The survivors must all move the same buckets to their new communicator before they build again.
        """
        buckets = list(self._queue)

        def undo(_: object) -> None:
            self._queue.replace_with_gradients(buckets)
            self._built_layout = None

        self._group.repeat(work, undo)
