"""Records how the script has scaled and clipped a step's gradients, for when their delayed average arrives."""

from dataclasses import dataclass, field
from typing import Any

import torch

from ...runtime.torch_internals.clipping import Clip
from ..parameters.hooks import Stamps
from .background import BackgroundAveraging
from .steps import Options


class LateClip:
    """A gradient clipping call of the script, which is repeated once on the averaged gradients when they arrive."""

    def __init__(self, clip: Clip, parameters: list[torch.Tensor], backgrounds: list[BackgroundAveraging]) -> None:
        self._clip, self._backgrounds, self._norm = clip, backgrounds, None
        self._parameter_copies = [
            each.copies.copy_of[p] for p in parameters for each in backgrounds if p in each.copies.copy_of
        ]

    def run(self) -> Any:
        """Waits for the averaged gradients and clips them, on the first call only. Returns the clipping's result."""
        backgrounds, self._backgrounds = self._backgrounds, []
        for background in backgrounds:
            background.wait()
        if backgrounds:
            with torch.no_grad():
                self._norm = self._clip(self._parameter_copies)
        return self._norm


@dataclass
class Update:
    """The state of one of the script's steps: how it was scaled and clipped, and whether its gradients are sent."""

    is_scaled: bool = False  # A GradScaler has checked its gradients.
    has_overflowed: bool = False  # This rank's gradients were not finite in that check.
    is_sent: bool = False
    is_averaged: bool = False  # synchronize() has given the parameters the means, so this update is not delayed.
    clips: list[LateClip] = field(default_factory=list)
    stamps: Stamps | None = None  # They identify the gradients that were sent.
    options: Options = field(default_factory=list)
