"""Checkpoints of several ranks: one that has all their states, checks of what is loaded, and warnings of losses."""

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
    """Returns the full state on `root`, and None on the others. Collective. own: the keys that differ by rank."""
    mine = tree_map_only(Tensor, Tensor.cpu, {key: state[key] for key in own if key in state and key != BY_RANK})
    return full_state(state, comm.gather_object(mine, root))


def full_state(state: State, by_rank: list[State] | None) -> State | None:
    """Returns a full state made of one rank's state and each rank's own entries, or None if `by_rank` is None."""
    if by_rank is None:
        return None
    state = {key: value for key, value in state.items() if key != BY_RANK}
    return {**state, _RANKS_KEY: by_rank} if any(by_rank) else state


def states_of(saved: State | Sequence[State]) -> list[State]:
    """Returns a state for each rank in `saved`.

    saved: one rank's state, a list of these, a full one, or what torch.distributed.checkpoint has loaded into a
    per_rank() one.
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
    """Returns this rank's state in `saved`, or another rank's if it has none there."""
    states = states_of(saved)
    return states[rank % len(states)]


def entries_of(state: Any, rank: int | None = None) -> Entries:
    """Wraps the argument of load_state_dict() in Entries, which check it."""
    return Entries("load_state_dict", state, rank)


def dicts_in(saved: Entries, key: str, least: int = 1) -> list[Entries]:
    """Returns the Entries of each dict in the list under `key`. Raises InvalidArgument unless it is such a list."""
    got = saved.get(key)
    if not isinstance(got, (list, tuple)) or len(got) < least:
        raise saved.wrong(key, "a list of dicts that is not empty" if least else "a list of dicts")
    return [saved.within(f"{key}.{i}", each) for i, each in enumerate(got)]


def check_groups(saved: Entries) -> list[int]:
    """Checks the groups of an optimizer's state, and returns the number of parameters in each."""
    groups = dicts_in(saved, "param_groups")
    for group in groups:
        if not isinstance(group.get("params"), (list, tuple)):
            raise group.wrong("params", "a list")
    return [len(group.get("params")) for group in groups]


def check_torch_state(saved: Entries) -> list[int]:
    """Raises InvalidArgument where torch's load_state_dict() would miss a key. Returns what check_groups() does."""
    saved.part("state")
    return check_groups(saved)


def check_rank(saved: Entries) -> None:
    """Raises InvalidArgument unless the state says which rank of how many has saved it."""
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
