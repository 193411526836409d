"""The parameters that a gossip exchange must not change."""

from typing import Any

import torch

from ..optim.local.edits import EditWatch
from ..optim.local.flat import Flat
from ..training.state.state_dicts import Entries


class Held:
    """Tracks the parameters that a gossip exchange must not change, as two sets of indices into `flat`.

    frozen: the parameters that were frozen in every step since the last exchange.
    replaced: the parameters that the training script has overwritten during an exchange.
    overlap: whether exchanges stay in flight while the script runs.
    """

    def __init__(self, flat: Flat, *, overlap: bool) -> None:
        self._parameters = flat.parameters
        self._watch = EditWatch(flat, None, 1) if overlap and flat.parameters else None
        self.restart()

    def restart(self) -> None:
        """Resets the sets `frozen` and `replaced`, after an exchange."""
        self.frozen = set(range(len(self._parameters)))  # These were frozen in every step since then.
        self.replaced: set[int] = set()  # For these, the correction in flight belongs to former values.

    def follow(self, *, is_step: bool) -> None:
        """Updates the sets `frozen` and `replaced` from the parameters' current state."""
        self.frozen = {i for i in self.frozen if _is_frozen(self._parameters[i])}
        if self._watch:
            self.replaced |= self._watch.accept(set(), is_step=is_step)

    def record(self) -> None:
        """Records the parameters' current values, so that the optimizer's writes are not taken for the script's."""
        if self._watch:
            self._watch.record()

    def state_dict(self) -> dict[str, Any]:
        """Returns the sets `frozen` and `replaced`, and the state of the detector of overwritten parameters."""
        watch = self._watch.state_dict() if self._watch else None
        return {"frozen": sorted(self.frozen), "replaced": sorted(self.replaced), "watch": watch}

    def check(self, saved: Entries) -> None:
        """Raises InvalidArgument for a damaged state_dict()."""
        for key in "frozen", "replaced":
            saved.wholes(key, len(self._parameters))
        if saved.get("watch") is not None and self._watch:
            self._watch.check(saved.part("watch"))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.frozen, self.replaced = set(state["frozen"]), set(state["replaced"])
        if self._watch:
            self._watch.load_state_dict(state["watch"])


def _is_frozen(parameter: torch.Tensor) -> bool:
    return not parameter.requires_grad and (parameter.grad is None or not parameter.grad.any())
