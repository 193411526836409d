"""Compresses and reduces gradient buckets, for all optimizers and hooks (the front ends)."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from ...codec import Codec
from ...comm import Communicator
from ...comm.channel import Channel
from ...comm.factored import EndedWork
from ..state.state_dicts import Entries
from .auto.auto_codec import AutoCodec
from .auto.candidates import AVERAGING, Choice, is_muon, is_sgd
from .auto.contents import Contents, workload_of
from .auto.link_probe import Workload
from .bucket import Bucket
from .compression import Compression
from .feedback_rule import encoding_for, encoding_of_vectors, holds_back
from .overlap import BucketOverlap
from .powersgd_mean import start_powersgd
from .store import FeedbackStore, View

if TYPE_CHECKING:
    import torch

    from .low_rank_mean import LowRankMean
    from .rotated_mean import RotatedMean
    from .zero_weights import ZeroWeights

VERSION = 3  # The version of the entry "feedback" in a state dict.


class Reducer:
    """Compresses and reduces gradient buckets. Owns the residuals, loss scale, step count and codec="auto" state.

    Its front end (an optimizer or a hook) makes the buckets, and marks each backward pass whose gradients it sends::

        reducer.begin_pass()
        works = [reducer.start(bucket) for bucket in buckets]
        ...  # It waits for the works.
        reducer.end_pass()

    Under codec="auto" the front end also calls note_bucket() for each bucket, and adapt() between two steps. Reducers
    that are given the same AutoCodec choose one codec for the whole step.

    compression: None compresses nothing.
    channel: the communicator or process group; it may be given later to connect().
    is_hook: the front end ends a pass without waiting for its buckets, and does not see the optimizer's step.
    is_numpy: the arrays are NumPy's, so there is no GradScaler to watch, and no rotation.
    can_roll_back: there is memory for a backup of the residuals. Without one, a step that overflows clears them.
    """

    channel: Channel

    def __init__(
        self,
        compression: Compression | None,
        channel: Channel | None = None,
        *,
        is_hook: bool = False,
        is_numpy: bool = False,
        can_roll_back: bool = True,
    ) -> None:
        self.compression, self.store = compression, FeedbackStore(compression, is_numpy=is_numpy)
        self.auto = compression.codec if compression and isinstance(compression.codec, AutoCodec) else None
        self.overlap = BucketOverlap(compression)
        #: Whether its state holds much of earlier gradients, and not only a bounded rounding error.
        self.holds_gradients = compression is not None and (bool(compression.momentum) or holds_back(compression.codec))
        #: A GradScaler has multiplied the gradients of the last pass by this. It is a tensor if the GPU follows it.
        self.scale: float | torch.Tensor | None = None
        #: Saves the front end's own state before a pass, and returns the function that restores it in a rollback.
        self.save_own_state: Callable[[], Callable[[], None]] | None = None
        self._is_hook, self._is_numpy, self._rolls_back = is_hook, is_numpy, self.holds_gradients and can_roll_back
        self._is_in_pass = self._is_rolled_back = False
        self._restore_own_state: Callable[[], None] | None = None
        self._averagers: weakref.WeakKeyDictionary[View, Any] = weakref.WeakKeyDictionary()
        self._zero_weight_finder: ZeroWeights | None = None
        # The choice under which the residuals arose.
        self._choice_of_residuals = self.auto.choice if self.auto else None
        self._key_in_auto = object()  # The shared "auto" knows this reducer by it, and so keeps no residual alive.
        self._loss_scaling = None
        if compression and not is_numpy:
            from .loss_scaling import LossScaling

            self._loss_scaling = LossScaling()
        if channel is not None:
            self.connect(channel)

    def connect(self, channel: Channel) -> None:
        """Reduces over this channel from now on. The caller must restart any pass that a lost rank has interrupted."""
        self.channel = channel
        self.overlap.unfinished.clear()
        self._zero_weight_finder = None  # Ranks that join know nothing of earlier passes.

    def takes(self, parameter: Any) -> bool:
        """True if the parameter's gradient is compressed."""
        return self.compression is not None and self.compression.takes(parameter)

    # A bucket.

    def start(self, bucket: Bucket, *, wait: bool = False) -> Any:
        """Starts the bucket's collective, and returns its Work. Collective.

        wait: blocks until the collective has finished, like a communicator's wait=True. Not for a bucket with
            `matrices`.
        """
        compression, view = self.compression, bucket.view
        step = self.store.step if bucket.step is None else bucket.step
        if not (compression and (codec := compression.codec.at(step))):
            return bucket.send(self.channel, wait=wait)
        if not view:
            return bucket.send(self.channel, wait=wait, **encoding_of_vectors(compression, codec, bucket.gradients))
        if self.scale is not None and self.holds_gradients:
            _spread_overflow(bucket.gradients)
        encoding = encoding_for(compression, view.feedback, step)
        if codec.has_encoded_factors:
            from .low_rank_mean import LowRankMean
            from .zero_weights import ZeroWeights

            self._zero_weight_finder = self._zero_weight_finder or ZeroWeights()
            return self._averager_for(LowRankMean, view).start(
                self.channel, self.overlap, self._zero_weight_finder, bucket, encoding
            )
        channel = self.overlap.channel_for(self.channel, bucket.number)
        if codec.needs_matrices:
            return self._start_powersgd(channel, bucket, encoding)
        if self._rotates(codec) and bucket.matrices:
            from .rotated_mean import RotatedMean

            return self._averager_for(RotatedMean, view).start(channel, bucket, encoding)
        return bucket.send(channel, wait=wait, **encoding)

    def _start_powersgd(self, channel: Channel, bucket: Bucket, encoding: dict[str, Any]) -> Any:
        """Starts to average the bucket with fixed-rank PowerSGD.

        In a hook it also waits for the result: all ranks must start the second all-reduce at the same point, and a hook
        has no later opportunity.
        """
        work = start_powersgd(channel, bucket.matrices, encoding)
        if not self._is_hook:
            return work
        work.wait()
        return EndedWork(encoding["codec"], bucket.gradients, None)

    def _rotates(self, codec: Codec) -> bool:
        return codec.wants_rotation and not self._is_numpy

    def _averager_for[Mean: (LowRankMean, RotatedMean)](self, kind: type[Mean], view: View) -> Mean:
        if view not in self._averagers:
            self._averagers[view] = kind(view.layout)
        mean: Mean = self._averagers[view]
        return mean

    # A pass.

    def note_gradient(self) -> None:
        """Records the active GradScaler. Call it during a backward pass, the only time that the scaler can be found."""
        if self._loss_scaling:
            self._loss_scaling.note_pass()

    def begin_pass(self, scale: float | None = None) -> None:
        """Rescales the residuals to the gradients' loss scale. Further calls before end_pass() do nothing.

        scale: the loss scale, for a caller that has no GradScaler and never sends gradients that have overflowed.
        """
        if scale is not None:
            self.store.rescale(scale)
        if self._is_in_pass or self._loss_scaling is None:
            return
        self._is_in_pass, self._is_rolled_back, self.scale = True, False, None
        if self._zero_weight_finder:
            self._zero_weight_finder.begin_pass()
        if self.is_idle:  # There is no residual, and reading the scale would wait for a GPU.
            return
        if not self._loss_scaling.is_scaled:
            if not self._rolls_back:
                self.store.rescale(None)
            return
        has_stepped = self._loss_scaling.has_stepped(self.store)  # One of several optimizers may have.
        is_first = self._loss_scaling.begin_average()
        if self._rolls_back:
            if is_first or has_stepped:
                self.end_step()
            if self.save_own_state and not self._restore_own_state:
                self._restore_own_state = self.save_own_state()
            self.scale = self._loss_scaling.scale()
            self.store.begin(self.scale)
            return
        on_gpu = None if self.holds_gradients else self._loss_scaling.scale_on_gpu()
        self.scale = on_gpu if on_gpu is not None and self.store.is_on(on_gpu.device) else self._loss_scaling.scale()
        self.store.follow(self.scale)

    @property
    def checks_overflow(self) -> bool:
        """Whether the caller must check this pass's averaged gradients for overflow, and tell end_pass()."""
        return self._is_in_pass and self._rolls_back and self.scale is not None

    def end_pass(self, *, has_overflowed: bool = False) -> None:
        """Ends a backward pass: keeps the new residuals, or after an overflow rolls back to those before the step.

        has_overflowed: must be the same on all ranks.
        """
        if self.checks_overflow:
            self._is_rolled_back = has_overflowed
            self.store.rollback() if has_overflowed else self.store.commit()
            if has_overflowed and self._restore_own_state:
                self._restore_own_state()
        self._is_in_pass = False
        if self.auto and not self._is_hook:  # The wait for the buckets ends here.
            self.auto.timer.end_step()

    # A step.

    def count_step(self, view: View | None = None) -> None:
        """Advances the step counter for schedules and random numbers: the view's if given, otherwise the shared one."""
        (view or self.store).step += 1

    def end_step(self) -> None:
        """Drops the state for a rollback: the optimizer has stepped, so no overflow can undo the passes so far."""
        if self._rolls_back:
            self.store.forget()
            self._restore_own_state = None

    def discard_step(self) -> None:
        """Reports that the script has discarded the last averaged gradients.

        Clears the residuals if the codec sets `forgets_skipped_steps`, unless they have just been rolled back.
        """
        if self.compression and self.compression.codec.forgets_skipped_steps and not self._is_rolled_back:
            self.store.zero_residuals()

    # "auto".

    @property
    def is_idle(self) -> bool:
        """True if codec="auto" currently sends gradients uncompressed."""
        return self.auto is not None and self.auto.choice == AVERAGING[0]

    def note_bucket(self, contents: Contents, number: int | None) -> Callable[[], None]:
        """Tells codec="auto" that a bucket's collective starts. Returns a function to call, on any thread, at its end.

        number: the bucket's index in the pass. With None the bucket is only timed, for a pass that some ranks may skip.
        """
        assert self.auto
        if number is not None:
            self.auto.sent.setdefault(self._key_in_auto, {})[number] = contents
        return self.auto.timer.note_bucket(contents.like, contents.elements, splits=contents.splits)

    def untimed(self) -> AbstractContextManager[None]:
        """Returns a context that codec="auto" does not time. Use it around waits for the slowest rank.

        Such a wait would otherwise count as computation.
        """
        return self.auto.timer.paused() if self.auto else nullcontext()

    def choose_first(
        self,
        buckets: Iterable[Contents],
        describe: Callable[[Workload], Workload] = lambda work: work,
        channel: Channel | None = None,
    ) -> None:
        """Lets codec="auto" choose a codec for the first step, before any gradient is sent. May be collective.

        buckets: the step's buckets, other than those already reported by note_bucket().
        """
        assert self.auto
        if self.auto.is_undecided and (buckets := [*self.auto.noted(), *buckets]):
            work = self._make_workload(buckets, describe)
            self.use(self.auto.first_choice(self.channel if channel is None else channel, work))

    def _make_workload(self, buckets: Iterable[Contents], describe: Callable[[Workload], Workload]) -> Workload:
        assert self.auto
        optimizers = list(self.auto.optimizers)
        has_muon, has_sgd = any(map(is_muon, optimizers)), any(map(is_sgd, optimizers))
        return describe(workload_of(buckets)._replace(has_muon=has_muon, has_sgd=has_sgd))

    def adapt(
        self,
        describe: Callable[[Workload], Workload] = lambda work: work,
        repeat: Callable[[Any], Any] = lambda work: work(),
        channel: Channel | None = None,
    ) -> None:
        """Lets codec="auto" choose the codec of the next pass. Collective in the steps in which it decides.

        The call ends the current step if this reducer has sent a bucket in it. So it can be called after an optimizer's
        step, and also before each pass of hooks that share an AutoCodec.

        describe: adds to the Workload what only the caller knows.
        repeat: calls a collective function, and calls it again if ranks are lost.
        channel: the channel to measure, instead of the reducer's own.
        """
        auto = self.auto
        assert auto
        choice = auto.choice  # Another model's reducer may have made it.
        if self._key_in_auto in auto.sent:
            buckets, auto.sent = auto.noted(), {}
            auto.timer.end_step()

            def measure() -> tuple[Any, ...]:
                work = self._make_workload(buckets, describe)
                target = self.channel if channel is None else channel
                return target, work, auto.measure(target, work)

            if auto.count_step([matrix for each in buckets for matrix in each.matrices]):
                choice = auto.decide(*repeat(measure))
        self.use(choice)

    def use(self, choice: Choice) -> None:
        """Switches codec="auto" to `choice`. Clears the residuals on a switch to no compression or to error reset."""
        assert self.auto
        if choice != self._choice_of_residuals and (choice.error_reset or choice == AVERAGING[0]):
            self.store.zero_residuals()  # They are a rounding error of one gradient, and would come late.
        self.auto.choice = self._choice_of_residuals = choice

    # Checkpoints.

    def broadcast_rotations(self, comm: Communicator, root: int) -> None:
        """Gives all ranks the rotations of rank `root`, if the codec has any. Collective."""
        if self.compression and self._rotates(self.compression.codec):
            from .rotated_mean import RotatedMean

            for view in self.store.views:
                self._averager_for(RotatedMean, view).broadcast(comm, view, root)

    def state_dict(self, *, has_scale: bool = True) -> dict[str, Any]:
        """Returns a checkpoint's "feedback" entry: a version, and any loss scale that the residuals are multiplied by.

        has_scale: False omits the loss scale, for a caller that saves it together with the residuals.
        """
        scale = self.store.scale if has_scale and not self._rolls_back else None
        return {"version": VERSION, **({"scale": scale} if scale else {})}

    def auto_entry(self) -> dict[str, Any]:
        """Returns {"auto": <the current choice of codec>} to merge into a state dict, or {} unless codec="auto"."""
        return {"auto": self.auto.state_dict()} if self.auto else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the result of read_entry(), or {} for a new run. Call it after loading the unscaled residuals."""
        self._restore_own_state = None
        if not self._rolls_back:
            self.store.rescale(state.get("scale"))


def _spread_overflow(gradients: torch.Tensor | list[torch.Tensor]) -> None:
    """Fills the gradients with NaN if any element is not finite, since the codec might not send that element."""
    first, *others = parts = gradients if isinstance(gradients, list) else [gradients]
    is_finite = first.isfinite().all()
    for part in others:
        is_finite &= part.isfinite().all()
    has_overflowed = ~is_finite
    for part in parts:
        part.masked_fill_(has_overflowed, math.nan)


def read_entry(saved: Entries) -> dict[str, Any]:
    """Returns the "feedback" entry of a rank's saved state, for Reducer.load_state_dict().

    Raises InvalidArgument if the entry is missing, damaged, or from a later release.
    """
    entry = saved.part("feedback").versioned(VERSION)
    return {"scale": entry.positive("scale")} if "scale" in entry.state else {}
