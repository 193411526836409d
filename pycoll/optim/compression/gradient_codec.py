"""All that a codec adds to a DistributedOptimizer."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from ...comm import Communicator
from ..auto_codec import AutoCodec
from ..buckets import Named, plan
from ..buckets.dense import Bucket, dense_bucket
from ..feedback.saved import broadcast_feedback, common_feedback, load_feedback, read_feedback, save_feedback
from ..feedback.scaling import FeedbackScaling
from ..feedback.store import FeedbackStore
from ..loss_scaling import all_finite
from ..parameters.parameter_set import ParameterSet
from . import Compression, clip_
from .bucket import CompressedBucket, UsedParameters
from .overlap import BucketOverlap
from .rotated_mean import RotatedMean

_BUCKETS, _LEAST_BUCKET = 8, 1 << 20  # With "auto", all but the last of so many buckets overlap the backward pass.


class GradientCodec:
    """Owns the residuals, and follows a GradScaler's scale with them. continues: rounds may have to be repeated."""

    def __init__(self, how: Compression, parameters: ParameterSet, *, continues: bool) -> None:
        self.how, self._parameters, self._continues = how, parameters, continues
        self.store = FeedbackStore(how)
        self.scaling = FeedbackScaling(self.store)
        self.compressed: list[CompressedBucket] = []
        self._dense: list[Bucket] = []
        self._used: UsedParameters | None = None
        self._duplicate: Communicator | None = None  # UsedParameters may need one.
        self._overlap = BucketOverlap(how, continues=continues)
        self._is_rolled_back = False

    def make_buckets(self, comm: Communicator, trained: list[Named], size: int) -> list[Bucket | CompressedBucket]:
        """Buckets of at most `size` bytes for new parameters. Collective."""
        how = self.how
        if isinstance(how.codec, AutoCodec):
            total = sum(parameter.numel() * parameter.element_size() for _, parameter in trained)
            size = min(size, max(total // _BUCKETS, _LEAST_BUCKET))
        buckets: list[Bucket | CompressedBucket] = []
        unwatched = [parameter for _, parameter in trained if how.takes(parameter)]
        for members in plan(trained, size, lambda p: (p.dtype, how.takes(p))):
            if how.takes(members[0][1]):
                self.compressed.append(CompressedBucket(comm, members, how, self.store, self._overlap))
                buckets.append(self.compressed[-1])
            else:
                velocities = [self.store.add_dense_velocity(parameter) for _, parameter in members if how.momentum]
                self._dense.append(
                    dense_bucket(comm, members, how.momentum, velocities, unwatched, continues=self._continues)
                )
                buckets.append(self._dense[-1])
                if self._dense[-1].watched:
                    unwatched = []
        self._watch_use(comm)
        if len(self.compressed) > 1:
            self._overlap.open(comm, self.compressed[0].entries[0].view)
        return buckets

    def _watch_use(self, comm: Communicator) -> None:
        entries = [entry for bucket in self.compressed for entry in bucket.entries]
        if not entries:
            return
        seen = self._seen()
        self._used = UsedParameters(comm, entries, [bucket for bucket in self._dense if bucket.watched])
        self._used.note(seen)
        # Recovery from a failure follows one communicator only.
        if not self._used.all_watched and comm.size > 1 and not self._continues:
            self._used.duplicate = self._duplicate = self._duplicate or comm.dup()

    # A round.

    def clips(self, when: str) -> bool:
        """Whether gradients are clipped "before" or "after" they are averaged."""
        return self.how.clip_norm > 0 and self.how.clip == when

    def before_first_launch(self) -> None:
        """Brings the residuals to the scale of the gradients."""
        if self.scaling.due:
            self.scaling.begin((self._used, self._used.progress if self._used else None))

    @contextmanager
    def around_average(self) -> Iterator[None]:
        """Surrounds the wait for all buckets. It clips, and rolls the residuals back if a GradScaler will skip."""
        scale, steps = self.store.scale, False
        try:
            self._clip("before", scale)
            yield
            if self._used:
                self._used.finish()
            self._clip("after", scale)
            # These are means, so all ranks find the same.
            steps = scale is not None and all_finite(self._parameters.gradients())
        finally:
            self._is_rolled_back = scale is not None and not steps
            if steps:
                self.store.commit()
            elif scale is not None:
                used, progress = self.store.rollback()
                if used:
                    used.progress = progress

    def discard_round(self) -> None:
        """Keeps gradients that the script does not step with from arriving later, through the residuals."""
        if self.how.codec.forgets_skipped_steps and not self._is_rolled_back:
            self.store.load("residuals", {})

    def launch(self) -> None:
        """Follows the last bucket's launch: asks which compressed parameters have a gradient on some rank."""
        if self._used:
            self._used.launch()

    def wait(self) -> None:
        """Until the answer is there."""
        if self._used:
            self._used.wait()

    def _clip(self, when: str, scale: float | None) -> None:
        if self.clips(when):
            clip_(self._parameters.gradients(), self.how.clip_norm, scale)

    def move(self, comm: Communicator) -> None:
        """Follows the buckets to other ranks."""
        if self._used:
            self._used.move(comm)

    # Checkpoints and statistics.

    def state_dict(self, comm: Communicator, *, is_common: bool) -> dict[str, Any]:
        """is_common: only what is the same on all ranks."""
        save = common_feedback if is_common else save_feedback
        return {**save(comm, self.store, self._names()), "seen": self._seen()}

    def read(self, comm: Communicator, states: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Checks an optimizer's states, and returns what load() takes. Changes nothing."""
        return read_feedback(comm, self.store, self._names(), states)

    def load(self, comm: Communicator, saved: list[dict[str, Any]]) -> None:
        """Takes this rank's share of the residuals."""
        load_feedback(comm, self.store, self._names(), saved)
        if self._used:
            self._used.note({name for state in saved for name in state["seen"]})

    def broadcast(self, comm: Communicator, root: int) -> None:
        """Takes from rank `root` what all ranks must have in common. Collective."""
        broadcast_feedback(comm, self.store, root)
        for bucket in self.compressed:
            if isinstance(bucket.mean, RotatedMean):
                bucket.mean.broadcast(comm, root)

    def add_stats(self, stats: dict[str, Any]) -> dict[str, Any]:
        """Returns the communicator's statistics with the codec's."""
        if self._duplicate:
            for name in ("wire_bytes", "saved_bytes"):
                stats[name] += self._duplicate.stats()[name]
        stats["buckets"] = [bucket.stats() for bucket in self.compressed]
        return self._overlap.add_stats(stats)

    def close(self) -> None:
        """Frees the buckets and the residuals."""
        self.compressed, self._dense, self._used = [], [], None
        self.store.clear()
        self._overlap.close()
        if self._duplicate:
            self._duplicate.close()

    def _names(self) -> dict[Any, str]:
        buckets: Iterable[Bucket | CompressedBucket] = (*self.compressed, *self._dense)
        return {entry.parameter: entry.name for bucket in buckets for entry in bucket.entries}

    def _seen(self) -> list[str]:
        return self._used.seen() if self._used else []


def state_without_codec(comm: Communicator) -> dict[str, Any]:
    """The entries of GradientCodec.state_dict() that every entry "pycoll" has."""
    return {**common_feedback(comm, FeedbackStore(None), {}), "seen": []}


def read_without_codec(comm: Communicator, states: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Checks an optimizer's states as GradientCodec.read() does, and warns if they have residuals."""
    return read_feedback(comm, FeedbackStore(None), {}, states)
