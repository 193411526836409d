"""Saves and loads pycoll's per-rank optimizer state (a GradientMean) as an extra entry of a Keras checkpoint.

Keras ignores that entry when it loads into an optimizer that is not distributed.
"""

import warnings
from collections.abc import Callable
from typing import Any

import keras
import numpy as np

from ..base.formats import check_version
from ..base.logger import level_of_program
from ..base.migrations import lift_feedback
from ..comm import Communicator
from ..training.gradients.auto.candidates import CHOICES
from ..training.gradients.reducer import read_entry
from ..training.state.state_dicts import Entries
from .gradients import CALLER, GradientMean

VERSION = 1
_FEEDBACK_PREFIX = "feedback_"  # Keras stores no dicts, so the keys of that entry begin with this.
State = dict[str, Any]


class Saved(keras.layers.Layer):
    """A layer without variables that is attached to the optimizer, so that Keras saves and loads pycoll's state."""

    def __init__(self, save: Callable[[], State], load: Callable[[State], None]) -> None:
        super().__init__(name="pycoll")
        self._save, self._load = save, load

    def save_own_variables(self, store: Any) -> None:
        for name, value in self._save().items():
            store[name] = np.asarray(value)

    def load_own_variables(self, store: Any) -> None:
        if state := {name: np.array(store[name]) for name in store.keys()}:  # noqa: SIM118
            self._load(state)


def state_of(mean: GradientMean, comm: Communicator) -> State:
    """Returns this rank's state for a checkpoint. It does not communicate, since often only one rank saves."""
    mean.reset.wait()
    state: State = {"version": VERSION, "rank": comm.rank, "ranks": comm.size, "is_common": int(mean.is_common)}
    state |= {"step": mean.store.step, "scale": mean.store.scale or 1.0, "reset_step": mean.reset.step}
    state |= {f"{_FEEDBACK_PREFIX}{key}": value for key, value in mean.reducer.state_dict(has_scale=False).items()}
    state |= {"choice": CHOICES.index(mean.auto.choice) if mean.auto else 0}
    arrays: dict[str, dict[int, Any]] = {
        "residual": mean.store.save("residuals"),
        "factor": mean.store.save_factors(),
        "accumulated": mean.accumulated,
        "shared": dict(enumerate(mean.reset.shared)),
        "correction": {0: mean.reset.correction} if mean.reset.correction.size else {},
    }
    for kind, each in arrays.items():
        state |= {f"{kind}_{key}": x if x.itemsize > 2 else x.astype(np.float32) for key, x in each.items()}
    return state


def load(mean: GradientMean, comm: Communicator, state: State, sizes: list[int]) -> bool:
    """Loads checkpoint state into `mean`. Returns True if it is this rank's own, so that training continues exactly.

    sizes: the element counts of the trained variables, or empty if they are not yet known.
    """
    check_version(CALLER, "the checkpoint's entry 'pycoll'", int(state["version"]), VERSION)
    entry = {
        key.removeprefix(_FEEDBACK_PREFIX): np.asarray(x).item()
        for key, x in state.items()
        if key.startswith(_FEEDBACK_PREFIX)
    }
    feedback = read_entry(Entries(CALLER, lift_feedback({"feedback": entry}), comm.rank))
    fits = not sizes or list(state["sizes"]) == sizes
    is_own = fits and (state["rank"], state["ranks"]) == (comm.rank, comm.size)
    is_usable = is_own or (fits and bool(state["is_common"]))

    def arrays(kind: str, is_wanted: bool) -> dict[int, Any]:
        names = [name.partition("_") for name in state if is_wanted and name.startswith(f"{kind}_")]
        return {int(key): np.array(state[f"{kind}_{key}"]) for _, _, key in names}

    if not is_usable and any(arrays(kind, True) for kind in ("residual", "accumulated", "shared")):
        origin = f"rank {state['rank']} of {state['ranks']}" if fits else "other trainable variables"
        advice = "; load each rank's own file, or one that was saved after a SyncCallback's epoch" * fits
        sentence = (
            f"{CALLER}: rank {comm.rank} of {comm.size} got the residuals of {origin}, and starts without any{advice}"
        )
        warnings.warn(sentence, RuntimeWarning, level_of_program())
    mean.store.load("residuals", arrays("residual", is_usable))
    mean.store.load_factors(arrays("factor", fits))
    mean.accumulated, mean.is_common = arrays("accumulated", is_usable), bool(state["is_common"])
    mean.reducer.load_state_dict(feedback)
    mean.store.step, mean.store.scale = int(state["step"]), float(state["scale"])
    if mean.auto:
        mean.auto.resume(comm.rank, CHOICES[int(state["choice"])])
    mean.reset.restart([x for _, x in sorted(arrays("shared", is_own and mean.resets).items())])
    mean.reset.step = int(state["reset_step"])
    mean.reset.correction = arrays("correction", bool(mean.reset.shared)).get(0, mean.reset.correction)
    return bool(is_own)
