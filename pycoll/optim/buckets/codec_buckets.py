"""The buckets of a DistributedOptimizer with a codec: which parameters go into each, and their checkpoint state."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from ...comm import Communicator
from ...training.gradients.compression import clip_
from ...training.gradients.reducer import Reducer
from ...training.gradients.saved import common_feedback, load_feedback, read_feedback, save_feedback
from ...training.gradients.store import FeedbackStore
from ...training.state.checkpoint import warn_of_residuals
from ..broadcast import broadcast_tensors
from ..parameters.parameter_set import ParameterSet
from . import Named, is_frozen, plan
from .compressed import CompressedBucket, UsedParameters
from .dense import DenseBucket, dense_bucket
from .sizes import BucketSizes


class CodecBuckets:
    """Builds the gradient buckets for a reducer with a codec, and saves and loads their residuals and size.

    Construction is collective.

    continues: on_failure is "continue", so a round of averaging may be repeated after a rank is lost.
    """

    def __init__(
        self, reducer: Reducer, parameters: ParameterSet, comm: Communicator, bucket_bytes: int, *, continues: bool
    ) -> None:
        compression = reducer.compression
        assert compression
        self.compression, self._parameters, self._continues_on_failure = compression, parameters, continues
        self.reducer, self.store = reducer, reducer.store
        is_cpu = all(parameter.is_cpu for _, parameter in parameters.named())
        self.sizes = BucketSizes(comm, bucket_bytes, compression.codec, is_cpu=is_cpu, continues=continues)
        self.least = self.sizes.least  # Unlike sizes.least, it does not change during a round.
        # If the residual holds gradients, a parameter must receive it even when it gets no new gradient.
        self._is_absent = is_frozen if self.reducer.holds_gradients else _lacks_gradient
        # The dense bucket that reports on the others can know their gradients only if it starts after them.
        self._launches_flag_bucket_last = self._is_absent is _lacks_gradient
        self.compressed: list[CompressedBucket] = []
        self._used_parameters: UsedParameters | None = None
        self._duplicate_comm: Communicator | None = None  # UsedParameters may need one.
        self._was_auto_idle: bool | None = None  # Whether "auto" was idle when the residuals were placed.

    def take_size(self) -> None:
        """Adopts the bucket size of a loaded checkpoint, because a codec's results depend on the buckets."""
        self.least = self.sizes.least

    def plan(self, named: list[Named]) -> list[list[Named]]:
        """Divides the parameters into compressed and dense buckets, and returns each bucket's named parameters."""
        takes, size, dense_size = self.compression.takes, self.sizes.of(named, self.least), self.sizes.dense(named)
        planned = plan(named, lambda p: size if takes(p) else dense_size, lambda p: (p.dtype, takes(p)))
        if self._launches_flag_bucket_last:
            dense = [i for i, members in enumerate(planned) if not takes(members[0][1])]
            planned += [planned.pop(i) for i in dense[-1:]]
        return planned

    def build(self, comm: Communicator, named: list[Named]) -> list[DenseBucket | CompressedBucket]:
        """Returns new buckets for all parameters. They keep the old buckets' residuals and step count. Collective."""
        planned = self.plan(named)
        dense = self._make_dense(comm, planned)  # A loss may interrupt it, so nothing has changed yet.
        step, seen = max((view.step for view in self.store.views), default=0), self._names_that_had_gradients()
        for view in list(self.store.views):
            self.store.retire(view)
        buckets = [dense.get(i) or CompressedBucket(comm, members, self.reducer) for i, members in enumerate(planned)]
        self.compressed = [bucket for bucket in buckets if isinstance(bucket, CompressedBucket)]
        self._was_auto_idle = None
        for view in self.store.views:
            view.step = step
        if entries := [entry for bucket in self.compressed for entry in bucket.entries]:
            self._used_parameters = UsedParameters(
                comm, entries, [each for each in dense.values() if each.watched], self._is_absent
            )
            self._used_parameters.note(set(seen))
            self.reducer.save_own_state = self._used_parameters.save
            # Recovery from a failure follows one communicator only.
            if not self._used_parameters.all_watched and comm.size > 1 and not self._continues_on_failure:
                self._used_parameters.duplicate = self._duplicate_comm = self._duplicate_comm or comm.dup()
        self.open_overlap(comm)
        return buckets

    def open_overlap(self, comm: Communicator) -> None:
        """Opens a second communicator for the compressed buckets, if their codec benefits from one. Collective."""
        if len(self.compressed) > 1 and not self._continues_on_failure:
            self.reducer.overlap.open(comm, self.compressed[0].entries[0].view)

    def _make_dense(self, comm: Communicator, planned: list[list[Named]]) -> dict[int, DenseBucket]:
        """Returns the dense buckets by their index in the plan.

        One of them also carries flags that say which compressed parameters are frozen or have no gradient.
        """
        takes, momentum, store = self.compression.takes, self.compression.momentum, self.store
        unwatched = [parameter for members in planned for _, parameter in members if takes(parameter)]
        dense = {}
        for i, members in enumerate(planned):
            if takes(members[0][1]):
                continue
            watched = [] if self._launches_flag_bucket_last and members is not planned[-1] else unwatched
            velocities = [store.dense_velocity(parameter) for _, parameter in members if momentum]
            dense[i] = dense_bucket(
                comm, members, momentum, velocities, watched, self._is_absent, continues=self._continues_on_failure
            )
            if dense[i].watched:
                unwatched = []
        return dense

    # A round.

    def place_residuals(self) -> None:
        """Moves the residuals to the GPU when codec="auto" begins to compress, and to host memory when it stops."""
        if self.reducer.auto and self._was_auto_idle != self.reducer.is_idle:
            self._was_auto_idle = self.reducer.is_idle
            for bucket in self.compressed:
                bucket.place_residual()

    def clips(self, when: str) -> bool:
        """Whether the Compression clips gradients at the time `when`, which is "before" or "after" averaging."""
        return self.compression.clip_norm > 0 and self.compression.clip == when

    def count_dense_round(self) -> None:
        """Advances the codec's step counters for a round that codec="auto" has averaged in plain dense buckets.

        A checkpoint is then the same as if the codec's own buckets had averaged that round uncompressed.
        """
        for view in self.store.views:
            self.reducer.count_step(view)
        if self._used_parameters:
            self._used_parameters.note_gradients()

    @contextmanager
    def around_average(self) -> Iterator[None]:
        """Returns a context in which to wait for all buckets. It clips gradients on entry or exit, if configured.

        On exit, compressed parameters that have a gradient only on other ranks get the mean as their gradient.
        """
        self._clip("before")
        yield
        if self._used_parameters:
            self._used_parameters.finish()
        self._clip("after")

    def launch(self) -> None:
        """Starts the all-reduce that finds which compressed parameters have a gradient on some rank.

        Call it after the last bucket's launch.
        """
        if self._used_parameters:
            self._used_parameters.launch()

    def wait(self) -> None:
        """Waits for the all-reduce that launch() has started."""
        if self._used_parameters:
            self._used_parameters.wait()

    def _clip(self, when: str) -> None:
        if self.clips(when):
            clip_(self._parameters.gradients(), self.compression.clip_norm, self.reducer.scale)

    def move(self, comm: Communicator) -> None:
        """Switches the all-reduce of launch() to the communicator `comm`. The caller moves the buckets themselves."""
        if self._used_parameters:
            self._used_parameters.move(comm)

    # Checkpoints and statistics.

    def state_dict(self, comm: Communicator, *, is_common: bool) -> dict[str, Any]:
        """Returns the codec's part of a checkpoint. is_common: include only what is the same on all ranks."""
        names = self._names()
        state = common_feedback(comm, self.store, names) if is_common else save_feedback(comm, self.reducer, names)
        return {
            **state,
            "seen": self._names_that_had_gradients(),
            "feedback": self.reducer.state_dict(),
            **self.sizes.state_dict(),
        }

    def read(self, comm: Communicator, states: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Validates the ranks' saved optimizer states, and returns the argument for load(). Changes nothing."""
        saved = read_feedback(comm, self.store, self._names(), states)
        for state in saved:
            self.sizes.check(comm.rank, state)
        return saved

    def load(self, comm: Communicator, saved: list[dict[str, Any]]) -> None:
        """Loads this rank's share of the saved residuals, and the saved bucket size."""
        load_feedback(comm, self.reducer, self._names(), saved)
        if saved:
            self.sizes.load(saved[0])
        if self._used_parameters:
            self._used_parameters.note({name for state in saved for name in state["seen"]})

    def broadcast(self, comm: Communicator, root: int) -> None:
        """Broadcasts rank `root`'s momentum of dense parameters, and the codec's steps and rotations. Collective."""
        broadcast_tensors(comm, self.store.dense_velocities.values(), root)
        for view in self.store.views:
            step = torch.tensor([view.step])
            broadcast_tensors(comm, [step], root)
            if view.step == 0 < int(step) and view.residual is not None:  # Only the root has loaded a checkpoint.
                warn_of_residuals("broadcast_state", comm.rank, [comm.rank])
            view.step = int(step)
        self.reducer.broadcast_rotations(comm, root)

    def add_stats(self, stats: dict[str, Any]) -> dict[str, Any]:
        """Adds the statistics of the compressed buckets and of extra communicators to `stats`, and returns it."""
        if self._duplicate_comm:
            for name in ("wire_bytes", "saved_bytes"):
                stats[name] += self._duplicate_comm.stats()[name]
        stats["buckets"] = [bucket.stats() for bucket in self.compressed]
        return self.reducer.overlap.add_stats(stats)

    def close(self) -> None:
        """Frees the buckets and the residuals."""
        self.compressed, self._used_parameters, self.reducer.save_own_state = [], None, None
        self.store.clear()
        self.reducer.overlap.close()
        if self._duplicate_comm:
            self._duplicate_comm.close()

    def _names(self) -> dict[Any, str]:
        return {parameter: name for name, parameter in self._parameters.trained}

    def _names_that_had_gradients(self) -> list[str]:
        return self._used_parameters.seen() if self._used_parameters else []


def _lacks_gradient(parameter: torch.Tensor) -> bool:
    return parameter.grad is None


def state_without_codec(comm: Communicator) -> dict[str, Any]:
    """Returns the keys of CodecBuckets.state_dict() that a checkpoint's "pycoll" entry needs even without a codec."""
    return {**common_feedback(comm, FeedbackStore(None), {}), "seen": []}


def read_without_codec(comm: Communicator, states: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Validates saved states for an optimizer without a codec, and warns if they hold residuals, which are lost."""
    return read_feedback(comm, FeedbackStore(None), {}, states)
