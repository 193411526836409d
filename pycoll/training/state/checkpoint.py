"""Gathers all ranks' state dicts into one full state, checks loaded states, and warns of what cannot be restored."""

import warnings
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map_only

from ...base.logger import level_of_program
from ...comm import Communicator
from ...runtime.torch_internals.checkpoint_planners import BY_RANK
from .state_dicts import Entries
from .torch_checkpoint import unpack

State = dict[str, Any]
_RANKS_KEY = "pycoll_ranks"  # A full state has each rank's own entries under this key.


def gather_states(comm: Communicator, state: State, own: Collection[str], root: int) -> State | None:
    """Returns, on `root`, one state dict with every rank's own entries, and None on other ranks. Collective.

    own: the keys of `state` whose values differ between ranks.
    """
    mine = tree_map_only(Tensor, Tensor.cpu, {key: state[key] for key in own if key in state and key != BY_RANK})
    return full_state(state, comm.gather_object(mine, root))


def full_state(state: State, by_rank: list[State] | None) -> State | None:
    """Returns `state` plus the list of each rank's own entries, `by_rank`; or None if `by_rank` is None."""
    if by_rank is None:
        return None
    state = {key: value for key, value in state.items() if key != BY_RANK}
    return {**state, _RANKS_KEY: by_rank} if any(by_rank) else state


def states_of(saved: State | Sequence[State]) -> list[State]:
    """Returns the state dict of each rank that `saved` covers.

    saved: one rank's state dict, a list of them, the result of full_state(), or a per_rank() state that
        torch.distributed.checkpoint has loaded into.
    """
    saved = unpack(saved)
    if isinstance(saved, Iterable) and not isinstance(saved, (Mapping, str, bytes, Tensor)):
        return [dict(each.state) for each in dicts_in(entries_of({"states": list(saved)}), "states")]
    whole = entries_of(saved)
    common = {key: value for key, value in whole.state.items() if key != _RANKS_KEY}
    if _RANKS_KEY not in whole.state:
        return [common]
    (whole.part("pycoll") if "pycoll" in common else whole).versioned()
    return [{**common, **own.state} for own in dicts_in(whole, _RANKS_KEY)]


def state_of(saved: State | Sequence[State], rank: int) -> State:
    """Returns this rank's state dict from `saved`, or another rank's if `saved` has too few."""
    states = states_of(saved)
    return states[rank % len(states)]


def entries_of(state: Any, rank: int | None = None) -> Entries:
    """Wraps the argument of load_state_dict() in an Entries, whose getters validate what they return."""
    return Entries("load_state_dict", state, rank)


def dicts_in(saved: Entries, key: str, least: int = 1) -> list[Entries]:
    """Returns the Entries of each dict in the list under `key`. Raises InvalidArgument unless it is such a list."""
    got = saved.get(key)
    if not isinstance(got, (list, tuple)) or len(got) < least:
        raise saved.wrong(key, "a list of dicts that is not empty" if least else "a list of dicts")
    return [saved.within(f"{key}.{i}", each) for i, each in enumerate(got)]


def check_groups(saved: Entries) -> list[int]:
    """Checks the "param_groups" of an optimizer's state dict, and returns the number of parameters in each group."""
    groups = dicts_in(saved, "param_groups")
    for group in groups:
        if not isinstance(group.get("params"), (list, tuple)):
            raise group.wrong("params", "a list")
    return [len(group.get("params")) for group in groups]


def check_torch_state(saved: Entries) -> list[int]:
    """Returns the number of parameters in each group of an optimizer's state dict.

    Raises InvalidArgument unless it has the "state" and "param_groups" that torch's load_state_dict() needs.
    """
    saved.part("state")
    return check_groups(saved)


def check_rank(saved: Entries) -> None:
    """Raises InvalidArgument unless the state dict has a valid "rank" and "ranks" (the world size that saved it)."""
    saved.whole("rank")
    saved.whole("ranks", 1)


def warn_of_loss(caller: str, rank: int, what: str) -> None:
    """Warns that a part of a checkpoint could not be loaded."""
    warnings.warn(f"{caller}: rank {rank} {what}", RuntimeWarning, level_of_program())


def check_residuals(caller: str, rank: int, ranks: int, states: Sequence[State]) -> None:
    """Warns if the saved states lack residuals that rank `rank` of `ranks` should take over."""
    if any(state["residuals"] for state in states):
        lacking = set(range(rank, states[0]["ranks"], ranks)) - {state["rank"] for state in states}
        warn_of_residuals(caller, rank, lacking)


def warn_of_residuals(caller: str, rank: int, lacking: Collection[int]) -> None:
    """Warns that the residuals of the ranks `lacking`, numbered as when they were saved, are lost."""
    if lacking:
        ranks = ", ".join(map(str, sorted(lacking)))
        cause = f"continues without the residuals of rank {ranks}, so their unsent gradients are lost"
        warn_of_loss(caller, rank, f"{cause}; to keep them, load a full_state_dict() on all ranks")
