"""Finds the DistributedOptimizer arguments that cannot be combined with delay=1."""

import torch

from ...training.gradients.auto.candidates import is_sgd
from ...training.gradients.compression import Compression
from ...training.gradients.feedback_rule import holds_back
from ..modes import has_modes


def obstacle_to_delay(
    optimizer: torch.optim.Optimizer, compression: Compression | None, *, error_reset: bool, continues: bool
) -> str:
    """Returns why a DistributedOptimizer with these arguments cannot use a delay, or "" if it can."""
    if error_reset:
        return "error_reset overlaps its exchange with the next step already"
    if continues:
        return 'on_failure="continue" must be able to repeat an average before the next step begins'
    if compression and (compression.momentum or holds_back(compression.codec)):
        what = "momentum correction" if compression.momentum else repr(compression.codec)
        return f'{what} delays most of a gradient by further steps; use a codec such as "auto"'
    kind = type(optimizer).__name__
    if is_sgd(optimizer):
        return f"{kind} diverges with late gradients; use an adaptive optimizer such as AdamW or Muon"
    if isinstance(optimizer, torch.optim.LBFGS):
        return f"{kind} needs the gradients of its own step"
    if has_modes(optimizer):
        return f"{kind}.eval() changes the weights before the last update has reached them"
    parts = (each for value in vars(optimizer).values() for each in (value if isinstance(value, list) else [value]))
    if any(isinstance(part, torch.optim.Optimizer) for part in parts):
        return f"{kind} steps another optimizer, whose state the trial step would change"
    return ""
