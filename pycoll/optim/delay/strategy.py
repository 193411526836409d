"""A DistributedOptimizer's step with delay=1.

Step t starts to average its gradients, and returns without waiting for the mean. Step t + 1 applies that mean with the
clipping and the learning rate of step t. Meanwhile a trial step with this rank's estimate of the mean predicts the
updated weights, and the gradients of step t + 1 are computed at these trial weights.

A rank can apply the mean earlier, without the other ranks, and does so before the script evaluates or saves the model.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch

from ...base.logger import log
from ...errors import Error, InvalidArgument
from ...runtime.torch_internals.clipping import Clip
from ...runtime.torch_internals.dynamo import not_traced
from ...training.gradients.loss_scaling import all_finite
from ...training.state.state_dicts import Entries
from ..averaging import match_strides
from ..buckets import Named
from ..group import Group
from ..parameters.hooks import GradientHooks, Stamps
from ..parameters.parameter_set import ParameterSet
from ..strategy import Closure, Strategy
from .background import BackgroundAveraging
from .model_watch import ModelWatch
from .steps import TrialStep, former_options, options_of
from .update import LateClip, Update
from .weights import TrialWeights

KEY, VERSION = "delay", 1  # These belong to the entry in a state dict.
_STEPS_UNTIL_TRIAL_WEIGHTS = 2  # After so many delayed steps at most, a pass has trial weights.
_LIST_ITEM_TYPES: dict[str, Any] = {"weights": torch.Tensor, "checksums": int}
_LIST_ITEM_TYPES |= dict.fromkeys(("means", "norms"), torch.Tensor | None)


class DelayedAveraging(Strategy):
    """The strategy in which every rank steps with the mean of all ranks' gradients, one step late.

    hooks: the DistributedOptimizer's gradient hooks, through which torch's clipping functions reach clip_later().
    """

    def __init__(
        self, group: Group, parameters: ParameterSet, background: BackgroundAveraging, hooks: GradientHooks
    ) -> None:
        self._group, self._parameters, self._background, self._hooks = group, parameters, background, hooks
        self._optimizer = optimizer = parameters.optimizer
        self._weights, self._trial_step = TrialWeights(), TrialStep(optimizer)
        self._watch = ModelWatch(self._weights, self._before_read)
        self._current_update = Update()
        self._delayed_update: Update | None = None
        self._is_first_step, self._has_warned = True, False
        self._delayed_steps = 0  # since parameters were last added
        # The script learns a mean's norms, and whether it has overflowed, in the next step.
        self._last_mean_norms: list[Any] = []
        self._has_overflowed = False
        self._handles = [  # A script may save and load the wrapped optimizer itself.
            optimizer.register_state_dict_pre_hook(lambda _: self.flush()),
            optimizer.register_load_state_dict_pre_hook(lambda *_: self.cancel()),
        ]
        hooks.delay = self

    def add(self, trained: list[Named]) -> None:
        self._weights.add(trained)
        self._background.copies.add_copies(trained, self._weights.shared[len(self._weights.shared) - len(trained) :])
        self._background.add(trained)
        self._watch.add(parameter for _, parameter in trained)
        self._watch.arm()
        self._delayed_steps = 0

    # A step, in the order of the calls.

    def zero_grad(self, optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
        self.skip_step()
        optimizer.zero_grad(set_to_none=set_to_none)

    def on_gradient(self, parameter: torch.Tensor) -> None:
        """Finishes the previous step if the script has skipped it. No gradient is sent during a backward pass."""
        self.skip_step()

    def skip_step(self) -> None:
        skipped = self._current_update
        if skipped.is_scaled or skipped.is_sent:
            self._current_update, self._last_mean_norms = Update(), []
            self._await_mean(skipped)

    def synchronize(self) -> None:
        update = self._current_update
        if not update.is_sent and self._hooks.are_spent():
            self.flush()
        elif not update.is_averaged:
            self._send_gradients()
            self._await_mean(update)
            for parameter, copy in self._background.copies.copy_of.items():
                parameter.grad = None if copy.grad is None else copy.grad.clone()
            match_strides(self._optimizer)
            update.is_averaged, self._background.estimate.share = True, 1.0  # These may still have a loss scale.
            self._group.bypass.note_average()

    def is_synchronized(self) -> bool:
        return self._current_update.is_averaged

    def before_unscaling(self) -> None:
        """Makes the GradScaler see overflows one step late, so that all ranks see them in the same step.

        It puts NaN into a gradient if the last mean overflowed, and zeroes this rank's gradients if they overflow now.
        """
        update, gradients = self._current_update, self._parameters.gradients()
        if update.is_sent and not update.is_averaged:
            raise InvalidArgument(f"{self._group.caller}: with delay=1, call the scaler's unscale_() before clipping")
        self._apply_previous_step()
        update.is_scaled = True
        if self._has_overflowed:
            self._has_overflowed = False
            for gradient in gradients[:1]:
                gradient.mul_(math.nan)
        elif not update.is_averaged and not all_finite(gradients):
            update.has_overflowed = True
            torch._foreach_zero_(gradients)

    def clip(self, clip: Callable[[], torch.Tensor], *, error_if_nonfinite: bool) -> torch.Tensor:
        return clip()  # torch's function calls clip_later().

    def clip_later(self, strategies: Sequence[DelayedAveraging], parameters: list[torch.Tensor], clip: Clip) -> Any:
        """Clips this rank's estimated gradients now, and the averaged gradients once they arrive. Collective.

        Returns the norm of the previous step's averaged gradients, which all ranks have. If there is no such norm, it
        waits for this step's average and returns its norm.

        strategies: the strategy of each optimizer that owns some of `parameters`.
        """
        for each in strategies:
            each._send_gradients()
        late, number = (
            LateClip(clip, parameters, [each._background for each in strategies]),
            len(self._current_update.clips),
        )
        with suppress(RuntimeError):  # error_if_nonfinite is to raise for the mean, and so on all ranks.
            clip(parameters)
        for each in strategies:
            each._current_update.clips.append(late)
            each._current_update.stamps = Stamps(each._parameters.gradients())
        return self._last_mean_norms[number] if number < len(self._last_mean_norms) else late.run()

    @not_traced
    def step(self, optimizer: torch.optim.Optimizer, closure: Closure | None) -> Any:
        with torch.enable_grad():
            loss = closure() if closure else None
        self._send_gradients()
        update, self._current_update = self._current_update, Update()
        if update.is_averaged:
            if self._is_usable(update):
                optimizer.step()
        else:
            update.options, self._delayed_update = options_of(optimizer), update
            self._predict_weights()
            self._delayed_steps += 1
            # A buffer that follows the weights begins to differ there.
            if self._delayed_steps <= _STEPS_UNTIL_TRIAL_WEIGHTS:
                self._group.model.note_mismatch()
        self._is_first_step = False
        return loss

    def _predict_weights(self) -> None:
        """Predicts the next weights by a trial step with this rank's estimate of the mean gradient.

        In the first step, or if no forward pass was detected, it waits for the real mean and applies that instead.
        """
        is_unseen = not self._watch.has_seen_pass and bool(self._parameters.gradients())
        if is_unseen:
            self._watch.note_miss()
            if self._watch.is_blind and not self._is_first_step and not self._has_warned:
                self._has_warned = True
                log.warning(
                    "%s: rank %d waits for its gradients despite delay=1, since it has seen no forward pass; call a "
                    "module that has the parameters, outside of compiled functions",
                    *(self._group.caller, self._group.comm.rank),
                )
        if is_unseen or self._is_first_step:  # Without a state, Adam would follow the signs of this rank's gradients.
            self.flush()
        else:
            match_strides(self._optimizer)
            with self._weights.making_trial():
                self._trial_step()
        self._weights.refuses_edits = not is_unseen

    def end_step(self) -> None:
        self._watch.end_step()

    # An update.

    def _send_gradients(self) -> None:
        """Starts to average this step's gradients, unless they have been sent already. Collective."""
        update, group = self._current_update, self._group
        if update.is_sent:
            if not (update.is_averaged or (update.stamps and update.stamps.match(self._parameters.gradients()))):
                raise Error(
                    f"{group.caller}: gradients were changed after they were clipped, but with delay=1 clipping has "
                    "sent them; change them before it, or after optimizer.synchronize()"
                )
            return
        group.check_open()
        self._parameters.check_frozen(group.caller)
        self._parameters.check_added(group.caller, group.comm.rank)
        self._apply_previous_step()
        # Only here do all ranks have the same updates in their weights, and no collective in flight.
        group.run_round(group.after_launches, lambda: None)
        group.end_round()
        group.end_step(self._parameters.trained)
        self._weights.keep_shared()
        self._background.adapt()
        self._background.start(has_overflowed=update.has_overflowed)
        update.is_sent, update.stamps = True, Stamps(self._parameters.gradients())

    def _apply_previous_step(self) -> None:
        """Takes the trial weights out of the model, and applies the previous step's averaged gradients."""
        self._watch.end_passes()
        if self._watch.lacks_backward:
            self._watch.lacks_backward = False
            raise Error(
                f"{self._group.caller}: the model was called in training mode without a backward pass, and with "
                "delay=1 such a call has other weights on each rank; make it under torch.no_grad(), or after "
                "model.eval()"
            )
        self._apply_delayed_update(is_due=True)
        self._weights.has_trial = self._weights.refuses_edits = False

    def _apply_delayed_update(self, *, is_due: bool = False) -> None:
        update, self._delayed_update = self._delayed_update, None
        if update is None:
            return
        self._last_mean_norms = []  # Clipping may raise.
        self._background.wait(is_due=is_due)
        self._last_mean_norms = self._await_mean(update)
        with self._using_means():
            if self._is_usable(update):
                with former_options(self._optimizer, update.options):
                    self._optimizer.step()

    def _await_mean(self, update: Update) -> list[Any]:
        """Waits for the averaged gradients, repeats the script's clipping calls on them, and returns the norms."""
        self._background.wait()
        return [clip.run() for clip in update.clips]

    def _is_usable(self, update: Update) -> bool:
        """Returns False if the averaged gradients are not finite and the script uses a GradScaler or clips.

        Such a script would skip the step, but learns of the overflow too late.
        """
        if update.is_scaled:
            self._has_overflowed = not all_finite(self._parameters.gradients())
            return not self._has_overflowed
        return all_finite(norm for clip in update.clips if (norm := clip.run()) is not None)

    @contextmanager
    def _using_means(self) -> Iterator[None]:
        """Temporarily sets each parameter's .grad to the averaged gradient, in place of this rank's own."""
        copies = self._background.copies.copy_of
        own = [parameter.grad for parameter in copies]
        try:
            for parameter, copy in copies.items():
                parameter.grad = copy.grad
            match_strides(self._optimizer)
            yield
        finally:
            for parameter, gradient in zip(copies, own, strict=True):
                parameter.grad = gradient

    # Between steps.

    def flush(self) -> None:
        if not self._try_to_flush():
            raise self._weights.edited()

    def _before_read(self) -> None:
        """Applies the delayed update before the model is read.

        Weights that the script has swapped in, such as a moving average, are read as they are.
        """
        self._try_to_flush()

    def _try_to_flush(self) -> bool:
        """Applies the delayed update, if any. Returns False instead if the script has changed weights since step().

        The next training pass still uses the trial weights.
        """
        self._watch.end_passes()
        if self._delayed_update:
            if self._weights.is_edited:
                return False
            with torch.inference_mode(False), torch.autocast(self._device.type, enabled=False):
                self._apply_delayed_update()
                self._weights.keep_shared()
        self._background.wait()
        self._weights.refuses_edits = False
        return True

    def residuals(self) -> list[torch.Tensor]:
        self._background.wait()
        return self._background.residuals()

    def state_dict(self, *, is_common: bool) -> dict[str, Any]:
        if is_common:
            return {}
        own = self._weights.state_dict() | self._background.estimate.state_dict()
        return {KEY: {"version": VERSION, **own, **self._common_state()}}

    def read(self, saved: Sequence[Entries]) -> list[dict[str, Any]]:
        """Validates the "pycoll" entries of the ranks' saved states, and returns the argument for load().

        A rank can use the trial weights that any rank has saved. Raises InvalidArgument if an entry is damaged, or is
        from a later release.
        """
        parts = [each.part(KEY).versioned(VERSION) for each in saved if KEY in each.state]
        for part in parts:
            for key, kinds in _LIST_ITEM_TYPES.items():
                if not isinstance(got := part.get(key), list) or not all(isinstance(each, kinds) for each in got):
                    raise part.wrong(key, f"a list of {'numbers' if kinds is int else 'tensors'}")
            part.positive("share")
            part.flag("is_first")
            part.flag("has_overflowed")
        return [dict(part.state) for part in parts]

    def load(self, saved: list[dict[str, Any]]) -> None:
        self._weights.has_trial, self._last_mean_norms, self._has_overflowed = False, [], False
        self._background.estimate.load(1.0, [])
        if saved:
            own = saved[self._group.comm.rank % len(saved)]
            self._weights.load(own["weights"], own["checksums"])
            self._background.estimate.load(own["share"], own["means"])
            self._load_common_state(own)

    def broadcast(self, root: int) -> None:
        self._load_common_state(self._group.comm.broadcast_object(self._common_state(), root))

    def _common_state(self) -> dict[str, Any]:
        norms = [None if norm is None else norm.to("cpu", copy=True) for norm in self._last_mean_norms]
        return {"is_first": self._is_first_step, "norms": norms, "has_overflowed": self._has_overflowed}

    def _load_common_state(self, common: dict[str, Any]) -> None:
        self._last_mean_norms = [None if norm is None else norm.to(self._device) for norm in common["norms"]]
        self._is_first_step, self._has_overflowed = bool(common["is_first"]), bool(common["has_overflowed"])

    @property
    def _device(self) -> torch.device:
        return self._parameters.named()[0][1].device

    def cancel(self) -> None:
        """Applies the delayed update, or discards it if the script has replaced the weights that it belongs to."""
        if not self._try_to_flush():
            update, self._delayed_update = self._delayed_update, None
            assert update
            self._await_mean(update)
            self._weights.has_trial = self._weights.refuses_edits = False

    def close(self) -> None:
        try:
            self.cancel()
        finally:
            self._delayed_update, self._weights.has_trial = None, False
            self._watch.close()
            for handle in self._handles:
                handle.remove()
            self._background.close()
