"""Checkpoints of several ranks: one that has all their states, and the warning where one lacks some."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.utils._pytree import tree_map_only

if TYPE_CHECKING:
    from ..comm import Communicator

State = dict[str, Any]
_EVERY = "pycoll_ranks"  # in a full state: for each rank, the entries that are its own


def gather_states(comm: Communicator, state: State, own: Collection[str], root: int) -> State | None:
    """The full state on `root`, None on the others. Collective. own: the keys that differ from rank to rank."""
    mine = tree_map_only(Tensor, Tensor.cpu, {key: state[key] for key in own if key in state})
    return full_state(state, comm.gather_object(mine, root))


def full_state(state: State, every: list[State] | None) -> State | None:
    """Of one rank's state and each rank's own entries; None without these."""
    if every is None:
        return None
    return {**state, _EVERY: every} if any(every) else state


def states_of(saved: State | Sequence[State]) -> list[State]:
    """A state for each rank that it has. saved: one rank's, a list of these, or a full one."""
    if not isinstance(saved, dict):
        return list(saved)
    common = {key: value for key, value in saved.items() if key != _EVERY}
    return [{**common, **own} for own in saved.get(_EVERY, [{}])]


def state_of(saved: State | Sequence[State], rank: int) -> State:
    """That of this rank, or of another one where it has none."""
    states = states_of(saved)
    return states[rank % len(states)]


def check_residuals(who: str, rank: int, ranks: int, states: Sequence[State]) -> None:
    """Warns unless states of error feedback have all that `rank` of `ranks` is to take over."""
    if any(state["residuals"] for state in states):
        lacking = set(range(rank, states[0]["ranks"], ranks)) - {state["rank"] for state in states}
        warn_of_residuals(who, rank, lacking)


def warn_of_residuals(who: str, rank: int, lacking: Collection[int]) -> None:
    """lacking: ranks of the time when the checkpoint was saved."""
    if lacking:
        warnings.warn(
            f"{who}: rank {rank} goes on without the residuals of rank {', '.join(map(str, sorted(lacking)))}, so what "
            "error feedback had not sent there is lost; a full_state_dict(), loaded by as many ranks, keeps them",
            RuntimeWarning,
            stacklevel=4,
        )
