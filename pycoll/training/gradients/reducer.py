"""Passes the gradient buckets of every front end through compression to the collective."""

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
    """Reduces buckets over a channel. It owns the residuals, the loss scale, the count of steps and "auto".

    A front end makes the buckets, and marks each backward pass whose gradients it sends::

        reducer.begin_pass()
        works = [reducer.start(bucket) for bucket in buckets]
        ...  # It waits for the works.
        reducer.end_pass()

    Under "auto" it also calls note_bucket() for each bucket, and adapt() between two steps. Reducers that are given the
    same "auto" make one choice for the whole step.

    compression: None compresses nothing.
    channel: the communicator or process group; it may be given later to connect().
    is_hook: the front end ends a pass without waiting for its buckets, and does not see the optimizer's step.
    is_numpy: the arrays are NumPy's, so there is no GradScaler to watch, and no rotation.
    can_roll_back: there is memory for a second residual. Without it, a step that overflows clears the first.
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
        self._means: weakref.WeakKeyDictionary[View, Any] = weakref.WeakKeyDictionary()
        self._zeros: ZeroWeights | None = None
        self._choice = self.auto.choice if self.auto else None  # The choice under which the residuals arose.
        self._token = object()  # The shared "auto" knows this reducer by it, and so keeps no residual alive.
        self._scaling = None
        if compression and not is_numpy:
            from .loss_scaling import LossScaling

            self._scaling = LossScaling()
        if channel is not None:
            self.connect(channel)

    def connect(self, channel: Channel) -> None:
        """Reduces over this channel from now on. A pass that a lost rank has interrupted must be started anew."""
        self.channel = channel
        self.overlap.unfinished.clear()

    def takes(self, parameter: Any) -> bool:
        """True if the parameter's gradient is compressed."""
        return self.compression is not None and self.compression.takes(parameter)

    # A bucket.

    def start(self, bucket: Bucket, *, wait: bool = False) -> Any:
        """Starts the bucket's collective, and returns its Work. Collective.

        wait: runs it on this thread instead, as a communicator does. That is not for a bucket with matrices.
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

            self._zeros = self._zeros or ZeroWeights()
            return self._averager_for(LowRankMean, view).start(
                self.channel, self.overlap, self._zeros, bucket, encoding
            )
        channel = self.overlap.channel_for(self.channel, bucket.number)
        if codec.needs_matrices:
            return self._start_powersgd(channel, bucket, encoding)
        if self._rotates(codec) and bucket.matrices:
            from .rotated_mean import RotatedMean

            return self._averager_for(RotatedMean, view).start(channel, bucket, encoding)
        return bucket.send(channel, wait=wait, **encoding)

    def _start_powersgd(self, channel: Channel, bucket: Bucket, encoding: dict[str, Any]) -> Any:
        """Starts a PowerSGD mean.

        For a hook front end it also waits: all ranks must start the second all-reduce at the same point, and a hook has
        no later one.
        """
        work = start_powersgd(channel, bucket.matrices, encoding)
        if not self._is_hook:
            return work
        work.wait()
        return EndedWork(encoding["codec"], bucket.gradients, None)

    def _rotates(self, codec: Codec) -> bool:
        return codec.wants_rotation and not self._is_numpy

    def _averager_for[Mean: (LowRankMean, RotatedMean)](self, kind: type[Mean], view: View) -> Mean:
        if view not in self._means:
            self._means[view] = kind(view.layout)
        mean: Mean = self._means[view]
        return mean

    # A pass.

    def note_gradient(self) -> None:
        """Records the active GradScaler. Call it during a backward pass, the only time that the scaler can be found."""
        if self._scaling:
            self._scaling.note_pass()

    def begin_pass(self, scale: float | None = None) -> None:
        """Rescales the residuals to the gradients' loss scale. Further calls before end_pass() do nothing.

        scale: the loss scale of a front end that has no GradScaler, and sends nothing of a step that overflows.
        """
        if scale is not None:
            self.store.rescale(scale)
        if self._is_in_pass or self._scaling is None:
            return
        self._is_in_pass, self._is_rolled_back, self.scale = True, False, None
        if self._zeros:
            self._zeros.begin_pass()
        if self.is_idle:  # There is no residual, and reading the scale would wait for a GPU.
            return
        if not self._scaling.is_scaled:
            if not self._rolls_back:
                self.store.rescale(None)
            return
        has_stepped = self._scaling.has_stepped(self.store)  # One of several optimizers may have.
        is_first = self._scaling.begin_average()
        if self._rolls_back:
            if is_first or has_stepped:
                self.end_step()
            if self.save_own_state and not self._restore_own_state:
                self._restore_own_state = self.save_own_state()
            self.scale = self._scaling.scale()
            self.store.begin(self.scale)
            return
        on_gpu = None if self.holds_gradients else self._scaling.scale_on_gpu()
        self.scale = on_gpu if on_gpu is not None and self.store.is_on(on_gpu.device) else self._scaling.scale()
        self.store.follow(self.scale)

    @property
    def checks_overflow(self) -> bool:
        """Whether end_pass() needs to know if the means of this pass are finite."""
        return self._is_in_pass and self._rolls_back and self.scale is not None

    def end_pass(self, *, has_overflowed: bool = False) -> None:
        """Keeps what the pass has left in the residuals, or after an overflow returns to the state before the step.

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
        """Clears the residuals after the script has dropped the last pass's means, if a user's codec asks for that."""
        if self.compression and self.compression.codec.forgets_skipped_steps and not self._is_rolled_back:
            self.store.zero_residuals()

    # "auto".

    @property
    def is_idle(self) -> bool:
        """True while "auto" has chosen no codec."""
        return self.auto is not None and self.auto.choice == AVERAGING[0]

    def note_bucket(self, contents: Contents, number: int | None) -> Callable[[], None]:
        """Tells "auto" that a bucket's collective starts. Returns a function that any thread calls when it ends.

        number: the bucket's index in the pass. With None the bucket is only timed, for a pass that some ranks may skip.
        """
        assert self.auto
        if number is not None:
            self.auto.sent.setdefault(self._token, {})[number] = contents
        return self.auto.timer.note_bucket(contents.like, contents.elements, splits=contents.splits)

    def untimed(self) -> AbstractContextManager[None]:
        """Returns a context for a wait for the slowest rank, which "auto" would otherwise count as computation."""
        return self.auto.timer.paused() if self.auto else nullcontext()

    def choose_first(
        self,
        buckets: Iterable[Contents],
        describe: Callable[[Workload], Workload] = lambda work: work,
        channel: Channel | None = None,
    ) -> None:
        """Lets "auto" choose a codec for the first step, before it is sent. It may be collective.

        buckets: the step's buckets, other than those already reported by note_bucket().
        """
        assert self.auto
        if self.auto.is_undecided and (buckets := [*self.auto.noted(), *buckets]):
            work = self._workload(buckets, describe)
            self.use(self.auto.first_choice(self.channel if channel is None else channel, work))

    def _workload(self, buckets: Iterable[Contents], describe: Callable[[Workload], Workload]) -> Workload:
        assert self.auto
        optimizers = list(self.auto.optimizers)
        has_muon, has_sgd = any(map(is_muon, optimizers)), any(map(is_sgd, optimizers))
        work = workload_of(buckets)._replace(has_muon=has_muon, has_sgd=has_sgd)
        return describe(work._replace(may_delay=bool(work.matrices and optimizers) and not has_sgd))

    def adapt(
        self,
        describe: Callable[[Workload], Workload] = lambda work: work,
        repeat: Callable[[Any], Any] = lambda work: work(),
        channel: Channel | None = None,
    ) -> None:
        """Lets "auto" choose the codec of the next pass. Collective in the steps where it decides.

        The call ends the current step if this reducer has sent a bucket in it. So it can be called after an optimizer's
        step, and also before each pass of hooks that share a choice.
        describe: adds to the Workload what only the front end knows. repeat: runs collective work, and repeats it if
        ranks are lost. channel: is measured in place of the reducer's own.
        """
        auto = self.auto
        assert auto
        choice = auto.choice  # Another model's reducer may have made it.
        if self._token in auto.sent:
            buckets, auto.sent = auto.noted(), {}
            auto.timer.end_step()

            def measure() -> tuple[Any, ...]:
                work = self._workload(buckets, describe)
                target = self.channel if channel is None else channel
                return target, work, auto.measure(target, work)

            if auto.count_step([matrix for each in buckets for matrix in each.matrices]):
                choice = auto.decide(*repeat(measure))
        self.use(choice)

    def use(self, choice: Choice) -> None:
        """Makes `choice` the present choice of "auto", and clears the residuals if it does not use them."""
        assert self.auto
        if choice != self._choice and (choice.error_reset or choice == AVERAGING[0]):
            self.store.zero_residuals()  # They are a rounding error of one gradient, and would come late.
        self.auto.choice = self._choice = choice

    # Checkpoints.

    def broadcast_rotations(self, comm: Communicator, root: int) -> None:
        """Gives all ranks the rotations of rank `root`, if the codec has any. Collective."""
        if self.compression and self._rotates(self.compression.codec):
            from .rotated_mean import RotatedMean

            for view in self.store.views:
                self._averager_for(RotatedMean, view).broadcast(comm, view, root)

    def state_dict(self, *, has_scale: bool = True) -> dict[str, Any]:
        """Returns the entry "feedback": what a run needs besides its residuals to continue as it would have.

        has_scale: False for a front end that saves its residuals with their scale.
        """
        scale = self.store.scale if has_scale and not self._rolls_back else None
        return {"version": VERSION, **({"scale": scale} if scale else {})}

    def auto_entry(self) -> dict[str, Any]:
        """Returns a dict with a state dict's entry "auto", or an empty one without "auto"."""
        return {"auto": self.auto.state_dict()} if self.auto else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the result of read_entry(), or {} for a new run. Call it after loading the unscaled residuals."""
        self._restore_own_state = None
        if not self._rolls_back:
            self.store.rescale(state.get("scale"))


def _spread_overflow(gradients: torch.Tensor | list[torch.Tensor]) -> None:
    """Makes all elements NaN if a scaled one has overflowed, since the codec might not send that one."""
    first, *others = parts = gradients if isinstance(gradients, list) else [gradients]
    is_finite = first.isfinite().all()
    for part in others:
        is_finite &= part.isfinite().all()
    has_overflowed = ~is_finite
    for part in parts:
        part.masked_fill_(has_overflowed, math.nan)


def read_entry(saved: Entries) -> dict[str, Any]:
    """Checks and returns the entry "feedback" of a rank's state. Raises InvalidArgument."""
    entry = saved.part("feedback").versioned(VERSION)
    return {"scale": entry.positive("scale")} if "scale" in entry.state else {}
