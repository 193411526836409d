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
    """Keeps the same buckets in the queues of all ranks. codec: is given if some gradients may be compressed.

    Making buckets is collective, whereas loading a checkpoint is not, and a hook must not wait. So the round after a
    checkpoint that asks for other buckets launches nothing until agree().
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
        #: and so are its speed and bits. The codec's own take no host memory before they are written, but a GPU's.
        self.active = None if codec and codec.reducer.auto and is_cpu and not group.recovery else codec
        self._spare: list[Any] = []  # These are the codec's own until then.
        self._built: object = None  # This is what _wanted() gave for the present buckets.
        self.is_stale = False  # The present round needs other buckets.

    def add(self) -> None:
        """Takes in the parameters that have been added to the set. Collective."""
        self.order.add()
        self._repeat(self._build)

    # A round.

    def begin_round(self) -> None:
        """Follows checkpoints and the choice of "auto", unless a round is under way."""
        if self._queue.is_started:
            return
        self._take_loaded()
        if self.codec and not (self.active or self.codec.reducer.is_idle):
            self._queue.replace(self._spare)
            self.active, self._spare = self.codec, []
        if self.active:
            self.active.place_residuals()

    def before_launching(self) -> None:
        """Called where a round may wait. Collective."""
        if self.is_stale:
            self._repeat(self.agree)
        if self.codec and not self.active:
            self.codec.count_dense_round()

    def end_round(self) -> None:
        """Follows the order of this round's gradients, if that pays. Collective."""
        if self.order.end_round(self.active.plan if self.active else self._plan_dense):
            self._repeat(self._build)

    def after_choice(self) -> None:
        """Prepares what a new choice of "auto" needs, between two rounds. Collective."""
        if self.codec:
            self.codec.open_overlap(self._group.comm)

    # What ranks have loaded.

    @property
    def changes_results(self) -> bool:
        """Whether results may depend on the buckets. A plain sum of two ranks has only one order."""
        return bool(self.codec) or self._group.comm.size > 2

    def broadcast(self, root: int) -> None:
        """The next round has the buckets that rank `root` wants. Collective."""
        sizes = self.codec.sizes if self.codec else None
        order, least = self._group.comm.broadcast_object((self.order.next_state, sizes and sizes.least), root)
        self.order.load(order)
        if sizes:
            sizes.use(least)

    def agree(self) -> None:
        """Gives all ranks the buckets that rank 0 wants, while none is launched. Collective."""
        self.broadcast(0)
        self._take_loaded()
        if self._group.comm.allreduce(np.array([self.is_stale], np.uint8), "max")[0]:
            self._build()

    def close(self) -> None:
        """Frees the buckets that are not in the queue."""
        self._spare = []

    # Inside.

    def _take_loaded(self) -> None:
        self.order.take_loaded()
        if self.codec:
            self.codec.take_size()
        self.is_stale = self._wanted() != self._built

    def _wanted(self) -> object:
        return self.order.state.forward, self.codec and self.codec.least

    def _plan_dense(self, named: list[Named]) -> list[list[Named]]:
        return plan(named, self._bucket_bytes)

    @torch.inference_mode(False)  # A script may step in that mode, whose tensors no backward pass can write to.
    def _build(self) -> None:
        comm, named, continues = self._group.comm, self.order.named(), bool(self._group.recovery)
        buckets = self.codec.build(comm, named) if self.codec else []
        if not self.active:
            self._spare, planned = buckets, self._plan_dense(named) if comm.size > 1 or continues else []
            buckets = [dense_bucket(comm, members, continues=continues) for members in planned]
        self._queue.replace_with_gradients(buckets)
        self._built, self.is_stale = self._wanted(), False

    def _repeat(self, work: Callable[[], None]) -> None:
        """Survivors of a loss move their buckets together before they build again, so all need the same ones."""
        buckets = list(self._queue)

        def undo(_: object) -> None:
            self._queue.replace_with_gradients(buckets)
            self._built = None

        self._group.repeat(work, undo)
