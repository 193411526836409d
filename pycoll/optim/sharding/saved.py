"""Saves and loads the state that a ShardedOptimizer's codecs carry from step to step.

The checkpoint's "pycoll" entry has the same layout as a DistributedOptimizer's, so that each loads the other's
residuals. It also holds the "lags": the exact weights minus those that the weight codec has rounded.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ...comm import Communicator
from ...training.gradients.auto.auto_codec import read_choice
from ...training.gradients.auto.candidates import Choice
from ...training.gradients.reducer import Reducer
from ...training.gradients.saved import by_key, by_name, header, inherited, read_residuals
from ...training.gradients.store import FeedbackStore
from ...training.state.checkpoint import entries_of, warn_of_loss
from ...training.state.state_dicts import Entries
from .compressed_bucket import CompressedShardedBucket

_CALLER = "ShardedOptimizer"

Lag = tuple[int, torch.Tensor]  # An offset into a parameter, in the order of memory, and the lag from there on.


def save_carried(
    comm: Communicator, reducer: Reducer, buckets: Sequence[CompressedShardedBucket], numbers: Mapping[int, int]
) -> dict[str, Any]:
    """Returns the checkpoint entry with copies of this rank's residuals and lags (the weights' rounding errors).

    Residuals are keyed by parameter name, and lags by the parameter's index in state_dict().

    numbers: that index, by parameter id.
    """
    residuals = by_name(reducer.store.save_unscaled(), _names(buckets))
    lags = {
        numbers[id(piece.entry.parameter)]: (piece.begin, lag.to("cpu", copy=True))
        for bucket in buckets
        for piece, lag in bucket.lags()
    }
    own = header(comm.rank, comm.size, reducer.store.step) | {"feedback": reducer.state_dict()}
    own |= reducer.auto_entry()
    return {**own, "residuals": residuals, "velocities": {}, "seen": list(residuals), "lags": lags}


@dataclass
class Carried:
    """This rank's share of the codecs' saved state."""

    step: int
    residuals: dict[str, torch.Tensor]
    lags: dict[int, list[Lag]]
    feedback: dict[str, Any]
    choice: Choice | None = None

    def give(self, reducer: Reducer, buckets: Sequence[CompressedShardedBucket], numbers: Mapping[int, int]) -> None:
        """Loads this state into the reducer and the buckets, with zeros where nothing was saved."""
        reducer.store.load("residuals", by_key(self.residuals, _names(buckets)))
        reducer.store.step = self.step
        reducer.load_state_dict(self.feedback)
        if reducer.auto:
            reducer.auto.resume_averaging(self.choice)
        for bucket in buckets:
            bucket.forget_samples()
            for piece, lag in bucket.lags():
                lag.zero_()
                for first, saved in self.lags.get(numbers[id(piece.entry.parameter)], ()):
                    low, high = max(first, piece.begin), min(first + len(saved), piece.end)
                    if low < high:
                        lag[low - piece.begin : high - piece.begin] = saved[low - first : high - first]


def read_carried(
    comm: Communicator,
    store: FeedbackStore,
    buckets: Sequence[CompressedShardedBucket],
    states: Sequence[dict[str, Any]],
) -> Carried:
    """Returns this rank's share of the codec state in the ranks' saved `states`, without loading it.

    Raises InvalidArgument for a newer or damaged state, and warns if residuals or rounding errors will be lost.
    """
    wholes = [entries_of(state, comm.rank) for state in states]
    parts = [whole.part("pycoll") for whole in wholes if "pycoll" in whole.state]
    parts = [part for part in parts if "residuals" in part.state]  # Optimizers of other kinds have other entries.
    kept = {name: parameter for parameter, name in _names(buckets).items() if parameter in store}
    lags: dict[int, list[Lag]] = {}
    for part in parts:
        for number, lag in _lags_in(part).items():
            lags.setdefault(number, []).append(lag)
    if lags and not any(bucket.has_lags for bucket in buckets):
        warn_of_loss(
            _CALLER, comm.rank, "drops the saved rounding errors of the weights, because it has no weight_codec"
        )
    if not buckets and any(part.get("residuals") for part in parts):
        warn_of_loss(_CALLER, comm.rank, "drops the saved residuals, because it has no codec")
    if kept and not parts:
        warn_of_loss(
            _CALLER, comm.rank, "got a state without the key 'pycoll', so the codec's residuals start from zero"
        )
    if not buckets or not parts:
        return Carried(0, {}, {}, {})
    saved = read_residuals(comm.rank, comm.size, kept, [part.state for part in parts], kept, _CALLER)
    residuals = inherited(comm.rank, comm.size, saved, "residuals")
    return Carried(max(state["step"] for state in saved), residuals, lags, saved[0]["feedback"], read_choice(parts[0]))


def _names(buckets: Sequence[CompressedShardedBucket]) -> dict[torch.Tensor, str]:
    return {entry.parameter: entry.name for bucket in buckets for entry in bucket.entries}


def _lags_in(part: Entries) -> Mapping[int, Lag]:
    if "lags" not in part.state:
        return {}
    lags = part.part("lags")
    for number, lag in lags.state.items():
        is_pair = (
            isinstance(lag, (tuple, list))
            and len(lag) == 2
            and all(map(isinstance, lag, (int, torch.Tensor), strict=True))
        )
        if not is_pair or lag[1].dim() != 1:
            raise lags.wrong(number, "the first element of a shard, and a flat tensor")
    return lags.state
