"""Lengthens the local steps of an optimizer that normalizes its gradients.

Adam-like methods divide by a rank's own gradient noise, which is larger than that of the mean gradient. The mean of the
ranks' steps is therefore shorter than a dense step at the same learning rate, by up to the root of their number. SGD is
linear in the gradient, and needs no correction.
"""

import re
from typing import Any

import torch

GAIN = 1.3  # The whole root suits fine-tuning, but adds more noise than progress at a rate tuned for dense training.
_NORMALIZING_NAMES = re.compile("adam|adafactor|adagrad|adadelta|rmsprop|muon|shampoo", re.IGNORECASE)
# Optimizers of other names are known by these options.
_NORMALIZING_OPTIONS = {
    "betas",
    "beta2",
    "b2",
    "beta2_decay",
    "decay_rate",
    "centered",
    "initial_accumulator_value",
    "ns_steps",
}
_DECOUPLED_DECAY_NAMES = re.compile("adamw|muon|lion|adafactor", re.IGNORECASE)


class StepGain:
    """Multiplies the learning rates of Adam-like optimizers by GAIN, to make up for the shorter mean of local steps.

    They are restored after each step, so that schedulers and checkpoints never see the change.
    """

    def __init__(self) -> None:
        self._scaled_options: list[tuple[dict[str, Any], str, Any, Any]] = []  # Group, option, old value and new value.

    def apply(self, optimizer: torch.optim.Optimizer) -> None:
        """Scales the learning rates before the optimizer's step."""
        self.restore()  # The last step may have raised.
        names = " ".join(kind.__name__ for kind in type(optimizer).__mro__)
        for group in optimizer.param_groups:
            if group.get("lr") is None or not (_NORMALIZING_NAMES.search(names) or _NORMALIZING_OPTIONS & group.keys()):
                continue
            self._scale(group, "lr", GAIN)
            is_decoupled = group.get(
                "decoupled_weight_decay", group.get("weight_decouple", _DECOUPLED_DECAY_NAMES.search(names))
            )
            if is_decoupled and group.get("weight_decay"):  # It is the same on all ranks, so it must keep its rate.
                self._scale(group, "weight_decay", 1 / GAIN)

    def restore(self) -> None:
        """Restores the options after the optimizer's step. An option that the optimizer has set itself stays."""
        for group, option, before, now in self._scaled_options:
            if group[option] is now:
                group[option] = before
        self._scaled_options = []

    def _scale(self, group: dict[str, Any], option: str, factor: float) -> None:
        before, group[option] = group[option], group[option] * factor
        self._scaled_options.append((group, option, before, group[option]))
