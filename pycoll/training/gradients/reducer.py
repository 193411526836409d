"""The rules of a compressed training step, for every front end."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ...codec.factored_bucket import LATEST_RULE
from ...codec.feedback import Feedback
from ...codec.parse import named
from ...comm import Communicator
from ..state.state_dicts import Entries
from .auto.auto_codec import AutoCodec
from .auto.candidates import AVERAGING, LOW_RANK, Choice, is_muon
from .auto.link_probe import Workload
from .compression import Compression
from .feedback_rule import FeedbackRule, holds_back, rule_for
from .store import FeedbackStore, Tensors, View

if TYPE_CHECKING:
    import torch

VERSION = 3  # It is that of the entry "feedback" in a state dict.


class Reducer:
    """Owns the residuals, the loss scale, the step's counter and timer, and the choice of "auto".

    A front end supplies buckets and their collective. For each backward pass whose gradients it sends, it calls
    begin_pass(), then prepare() and options() for each bucket, and end_pass() when the means are there.
    Reducers that are given the same "auto" make one choice for the whole step.

    compression: None compresses nothing.
    is_numpy: the arrays are NumPy's, and the front end calls follow_scale(), since there is no GradScaler to watch.
    can_roll_back: there is memory for a second residual. Without it, a step that overflows clears the first.
    """

    def __init__(self, compression: Compression | None, *, is_numpy: bool = False, can_roll_back: bool = True) -> None:
        self.compression, self.store = compression, FeedbackStore(compression, is_numpy=is_numpy)
        self.auto = compression.codec if compression and isinstance(compression.codec, AutoCodec) else None
        #: Whether its state holds much of earlier gradients, and not only a bounded rounding error.
        self.holds_gradients = compression is not None and (bool(compression.momentum) or holds_back(compression.codec))
        #: A GradScaler has multiplied the gradients of the last pass by this. It is a tensor if the GPU follows it.
        self.scale: float | torch.Tensor | None = None
        self._rolls_back = self.holds_gradients and can_roll_back
        self._is_in_pass = self._is_rolled_back = self._was_compressing = False
        self._token = object()  # The shared "auto" knows this reducer by it, and so keeps no residual alive.
        self._undo: Callable[[], None] | None = None
        self._scaling = None
        if compression and not is_numpy:
            from .loss_scaling import LossScaling

            self._scaling = LossScaling()

    def takes(self, parameter: Any) -> bool:
        """True if the parameter's gradient is compressed."""
        return self.compression is not None and self.compression.takes(parameter)

    def arranged(self, parameters: Iterable[Any]) -> list[Any]:
        """Their order in a view. Those that are too narrow for a low-rank codec lie together, and so share a call."""
        codec: Any = self.compression.codec if self.compression else None
        if not (codec and codec.has_encoded_factors):
            return list(parameters)
        from .layout import stored_shape

        return sorted(parameters, key=lambda parameter: not codec._rank_for(stored_shape(parameter)))

    def elements_of(self, parameters: Iterable[Any]) -> int:
        """How many of theirs are compressed."""
        return sum(math.prod(parameter.shape) for parameter in parameters if self.takes(parameter))

    def factorable_of(self, parameters: Iterable[Any]) -> dict[str, Any]:
        """The fields of a Workload about the low-rank codec which "auto" may suggest."""
        rank_for = named(LOW_RANK)._rank_for
        sizes = [(math.prod(p.shape), rank) for p in parameters if self.takes(p) and (rank := rank_for(p.shape))]
        return {"factorable": sum(n for n, _ in sizes), "products": sum(8 * rank * n for n, rank in sizes)}

    @property
    def is_idle(self) -> bool:
        """True while "auto" has chosen no codec."""
        return self.auto is not None and self.auto.choice == AVERAGING[0]

    # A pass.

    def note_gradient(self) -> None:
        """Called in a backward pass, where its GradScaler can be found."""
        if self._scaling:
            self._scaling.note_pass()

    def begin_pass(self, save: Callable[[], Callable[[], None]] | None = None) -> None:
        """Brings the state to the scale of the gradients. Further calls before end_pass() do nothing.

        save: remembers the front end's own state, and returns the function that restores it in a rollback.
        """
        if self._is_in_pass or self._scaling is None:
            return
        self._is_in_pass, self._is_rolled_back, self.scale = True, False, None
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
            self._undo = self._undo or (save() if save else None)
            self.scale = self._scaling.scale()
            self.store.begin(self.scale)
            return
        on_gpu = None if self.holds_gradients else self._scaling.scale_on_gpu()
        self.scale = on_gpu if on_gpu is not None and self.store.is_on(on_gpu.device) else self._scaling.scale()
        self.store.follow(self.scale)

    def prepare(self, gradients: torch.Tensor) -> None:
        """Makes all elements NaN if a scaled one has overflowed, and the codec might not send that one."""
        if self.scale is not None and self.holds_gradients:
            gradients.masked_fill_(~gradients.isfinite().all(), math.nan)

    def rule_at(self, step: int) -> FeedbackRule:
        """For a front end that encodes by itself."""
        codec = self.compression.codec.at(step) if self.compression else None
        return rule_for(codec) if codec else FeedbackRule()

    def options(self, feedback: Feedback | None, step: int) -> dict[str, Any]:
        """The arguments that make a collective compress. No other may be using `feedback`."""
        codec = self.compression.codec.at(step) if self.compression else None
        if not (self.compression and codec):
            return {}
        if feedback is not None:
            feedback._set_rule(*rule_for(codec))
            feedback._low_rank_rule = LATEST_RULE
        return {"codec": codec, "feedback": feedback, "step": step, "intra_node": self.compression.intra_node}

    @property
    def checks_overflow(self) -> bool:
        """Whether end_pass() needs to know if the means of this pass are finite."""
        return self._is_in_pass and self._rolls_back and self.scale is not None

    def end_pass(self, *, has_overflowed: bool = False) -> None:
        """has_overflowed: the same on all ranks. The state then returns to where it was before the step."""
        if self.checks_overflow:
            self._is_rolled_back = has_overflowed
            self.store.rollback() if has_overflowed else self.store.commit()
            if has_overflowed and self._undo:
                self._undo()
        self._is_in_pass = False

    def count_step(self, view: View | None = None) -> None:
        """Advances the step of schedules and random numbers: the common one, or that of a bucket with its own."""
        (view or self.store).step += 1

    def end_step(self) -> None:
        """The optimizer has stepped, so no overflow can undo the passes so far."""
        if self._rolls_back:
            self.store.forget()
            self._undo = None

    def discard_step(self) -> None:
        """The script has dropped the means of the last pass. Only a user's codec can ask to forget them."""
        if self.compression and self.compression.codec.forgets_skipped_steps and not self._is_rolled_back:
            self.store.zero_residuals()

    def follow_scale(self, scale: float) -> float:
        """For a front end that sends nothing of a step that overflows. Returns by how much the scale has changed."""
        change = scale / (self.store.scale or 1.0)
        self.store.rescale(scale)
        return change

    # "auto". A front end that sees the optimizer's step calls end_round() and next_choice(). A hook calls adapt().

    def note_optimizer(self, optimizer: Any) -> None:
        """What a codec costs in further steps depends on the optimizer."""
        if self.auto:
            self.auto.optimizers = weakref.WeakSet([optimizer])

    def time_bucket(self, like: Any, elements: int, *, splits: bool = False) -> Callable[[], None]:
        """Called when a bucket's collective starts; any thread calls the result at its end. See BucketTime."""
        return self.auto.timer.note_bucket(like, elements, splits=splits) if self.auto else lambda: None

    def end_round(self) -> None:
        """Ends the timing of a step, where no bucket is under way."""
        if self.auto:
            self.auto.timer.end_step()

    def adapt(self, link: Callable[[], Communicator]) -> None:
        """Called before a hook's pass. Now and then it is collective.

        A hook does not see the optimizer. So a step ends when one of the models that share the choice comes again.
        """
        auto = self.auto
        assert auto
        if self._token in auto.passes:
            parts, auto.passes = [part for each in auto.passes.values() for part in each], {}
            self.end_round()
            auto.choice = self.next_choice(lambda: (link(), _combined(parts)))
        if self.is_idle and self._was_compressing:  # Another model's pass may have made that choice.
            self.store.zero_residuals()

    def note_sent(self, part: Workload) -> None:
        """Tells adapt() of a bucket of the pass."""
        assert self.auto
        self.auto.passes.setdefault(self._token, []).append(part)
        self._was_compressing = not self.is_idle

    def next_choice(
        self, describe: Callable[[], tuple[Communicator, Workload]], repeat: Callable[[Any], Any] = lambda work: work()
    ) -> Choice:
        """Called once between two steps. Now and then it is collective. The front end passes the result to use().

        repeat: runs collective work, and again if ranks are lost in it.
        """
        auto = self.auto
        assert auto
        if not auto.count_step():
            return auto.choice

        def measure() -> tuple[Any, ...]:
            comm, work = describe()
            work = work._replace(has_muon=any(map(is_muon, auto.optimizers)))
            return comm, work, auto.measure(comm, work)

        return auto.decide(*repeat(measure))

    def use(self, choice: Choice) -> None:
        assert self.auto
        if choice != self.auto.choice and choice not in AVERAGING[1:]:
            self.store.zero_residuals()  # They are a rounding error of one gradient, and would come late.
        self.auto.choice = choice

    # Checkpoints and statistics.

    def residual_norm(self, view: View, dtype: torch.dtype) -> float:
        """The Euclidean norm without the loss scale, computed in `dtype`."""
        return view.residual_norm(dtype) / (self.store.scale or 1.0)

    def save_residuals(self) -> Tensors:
        """Copies in host memory, without the loss scale."""
        scale = self.store.scale
        if scale is None or math.frexp(scale)[0] == 0.5:
            saved = self.store.save("residuals")
            return saved if scale is None else {key: residual.div_(scale) for key, residual in saved.items()}
        # Only a power of two divides exactly. So this run rounds as one that resumes will.
        self.store.rescale(None)
        saved = self.store.save("residuals")
        self.store.rescale(scale)
        return saved

    def state_dict(self, *, has_scale: bool = True) -> dict[str, Any]:
        """The entry "feedback": what a run needs besides its residuals to continue as it would have.

        has_scale: False for a front end that saves its residuals with their scale.
        """
        scale = self.store.scale if has_scale and not self._rolls_back else None
        return {"version": VERSION, **({"scale": scale} if scale else {})}

    def auto_entry(self) -> dict[str, Any]:
        """A state dict's entry "auto", or nothing."""
        return {"auto": self.auto.state_dict()} if self.auto else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes what read_entry() returned, or {} for a new run, after unscaled residuals have been loaded."""
        self._undo = None
        if not self._rolls_back:
            self.store.rescale(state.get("scale"))


def _combined(parts: list[Workload]) -> Workload:
    """The buckets of all parts, with the type and device of the largest."""
    sizes, factorable = [size for part in parts for size in part.sizes], sum(part.factorable for part in parts)
    largest, products = max(parts, key=lambda part: sum(part.sizes)), sum(part.products for part in parts)
    return largest._replace(sizes=sizes, factorable=factorable, products=products)


def read_entry(saved: Entries) -> dict[str, Any]:
    """The checked entry "feedback" of a rank's state. Raises InvalidArgument."""
    entry = saved.part("feedback").versioned(VERSION)
    return {"scale": entry.positive("scale")} if "scale" in entry.state else {}
