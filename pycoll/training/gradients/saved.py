"""Checkpoints of error feedback: saving, checking, and loading on the same or on other ranks."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol

import torch

from ...base.migrations import lift_feedback, lift_hook
from ...errors import InvalidArgument
from ..state.checkpoint import (
    check_rank,
    check_residuals,
    check_torch_state,
    entries_of,
    states_of,
    warn_of_loss,
    warn_of_residuals,
)
from ..state.parameter_names import match_names
from ..state.state_dicts import VERSION, Entries
from .reducer import Reducer, read_entry
from .rotation import check_sketches
from .store import FeedbackStore, Tensors

BY_NAME = ("residuals", "velocities")  # the entries that have a tensor for each parameter's name

Names = Mapping[Any, str]  # the names of parameters, by their keys in a store


class Position(Protocol):
    """A rank and a group size, which are all that checkpoints need of a communicator."""

    @property
    def rank(self) -> int: ...

    @property
    def size(self) -> int: ...


def header(rank: int, ranks: int, step: int) -> dict[str, Any]:
    """Returns the entries with which a rank's saved state begins."""
    return {"version": VERSION, "rank": rank, "ranks": ranks, "step": step}


def by_name(tensors: Tensors, names: Names) -> dict[str, torch.Tensor]:
    """Converts tensors keyed as in a FeedbackStore to tensors keyed by parameter name, as in a checkpoint."""
    return {name: tensors[key] for key, name in names.items() if key in tensors}


def by_key(tensors: Mapping[str, torch.Tensor], names: Names) -> Tensors:
    """Converts tensors keyed by parameter name, as in a checkpoint, to tensors keyed as in a FeedbackStore."""
    return {key: tensors[name] for key, name in names.items() if name in tensors}


def common_feedback(comm: Position, store: FeedbackStore, names: Names) -> dict[str, Any]:
    """Returns the part of save_feedback()'s result that is the same on all ranks."""
    step = store.views[-1].step if store.views else 0
    velocities = {name: velocity.clone() for name, velocity in by_name(store.dense_velocities, names).items()}
    return {**header(comm.rank, comm.size, step), "residuals": {}, "velocities": velocities}


def save_feedback(comm: Position, reducer: Reducer, names: Names) -> dict[str, Any]:
    """Returns a DistributedOptimizer's residuals, velocities and factors on this rank, by parameter name."""
    store = reducer.store
    state = common_feedback(comm, store, names)
    state["residuals"] = by_name(store.save_unscaled(), names)
    state["velocities"] = by_name(by_key(state["velocities"], names) | store.save("velocities"), names)
    if factors := store.save_factors():
        state["factors"] = by_name(factors, names)
    return state


def read_feedback(
    comm: Position, store: FeedbackStore, names: Names, states: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Returns the "pycoll" entry of each saved DistributedOptimizer state, with this model's parameter names.

    Loads nothing. Raises InvalidArgument for a newer or damaged state, and warns of saved tensors that cannot be used.
    """
    caller = "DistributedOptimizer"
    wholes = [entries_of(state, comm.rank) for state in states]
    ours = [whole for whole in wholes if "pycoll" in whole.state]
    parts = [whole.within("pycoll", lift_feedback(whole.get("pycoll"))).versioned() for whole in ours]
    check_torch_state(wholes[0])
    compressed = {names[parameter]: parameter for view in store.views for parameter in view.layout.keys}
    kept = {"residuals": {}, "velocities": by_name(store.dense_velocities, names), "seen": compressed}
    for kind in store.dtypes:
        kept[kind].update(compressed)
    saved = _check_and_match_names(caller, comm.rank, parts, kept)
    for state, part in zip(saved, parts, strict=True):
        state["factors"] = _read_factors(part, kept["seen"])
        check_sketches(state["factors"], compressed, comm.rank)
    if len(parts) < len(wholes) and (kept["residuals"] or kept["velocities"]):
        warn_of_loss(
            caller, comm.rank, "got a state without the key 'pycoll', so the codec's residuals start from zero"
        )
    check_residuals(caller, comm.rank, comm.size, saved)
    return saved


def read_residuals(
    rank: int, ranks: int, kept: Mapping[str, torch.Tensor], states: Sequence[Any], own: Collection[str], caller: str
) -> list[dict[str, Any]]:
    """Checks and returns ranks' saved residuals, with this model's parameter names.

    Like read_feedback(), but for states that are not nested in an optimizer's state dict.

    kept: the parameters that have residuals, by name.
    own: the names of this model's parameters, to which saved factors are matched.
    caller: the prefix of warnings.
    """
    parts = [entries_of(lift_feedback(state), rank).versioned() for state in states]
    saved = _check_and_match_names(caller, rank, parts, {"residuals": kept})
    for state, part in zip(saved, parts, strict=True):
        state["factors"] = _read_factors(part, own)
    check_residuals(caller, rank, ranks, saved)
    return saved


def read_hook_states(
    rank: int, ranks: int, kept: Mapping[str, torch.Tensor], states: Any, own: Collection[str]
) -> list[dict[str, Any]]:
    """Checks and returns the states given to the DDP hook's load_state_dict(), as read_residuals() does."""
    saved = read_residuals(rank, ranks, kept, [lift_hook(state) for state in states_of(states)], own, "state")
    parts = [entries_of(state, rank) for state in saved]
    return [{**part.state, "buckets": _read_buckets(part, own), "passes": part.whole("passes")} for part in parts]


def _check_and_match_names(
    caller: str, rank: int, parts: Sequence[Entries], kept: Mapping[str, Mapping[str, torch.Tensor]]
) -> list[dict[str, Any]]:
    """Checks saved states, and returns them with this model's parameter names. Warns of tensors that match none.

    kept: for each state dict key that lists parameters, such as "residuals", this model's parameters that belong under
        it, by name.
    """
    for part in parts:
        check_rank(part)
        part.whole("step")
        for key in kept:
            _check_names(part, key)
    names = match_names(
        (name for part in parts for key in kept for name in part.get(key)),
        (name for own in kept.values() for name in own),
    )
    saved = [{**part.state, "feedback": read_entry(part)} for part in parts]
    for key, own in kept.items():
        if key not in BY_NAME:
            for state in saved:
                state[key] = [names[name] for name in state[key] if name in names]
            continue
        lost = {name for state in saved for name in state[key] if names.get(name) not in own}
        for state in saved:
            state[key] = {names[name]: tensor for name, tensor in state[key].items() if name not in lost}
            for name, tensor in state[key].items():
                if tensor.shape != own[name].shape:
                    raise InvalidArgument(
                        f"load_state_dict: rank {rank} got {key} of the shape {list(tensor.shape)} for parameter "
                        f"'{name}', wanted {list(own[name].shape)}"
                    )
        if lost:
            here = f"this model has {key} for {_abbreviate_names(own)}" if own else f"this model has no {key}"
            warn_of_loss(
                caller, rank, f"drops the saved {key} of {_abbreviate_names(lost)}, which match no parameter: {here}"
            )
    return saved


def _read_factors(part: Entries, own: Collection[str]) -> dict[str, torch.Tensor]:
    """Returns the saved PowerSGD factors and rotation sketches, if any, keyed by this model's parameter names."""
    if "factors" not in part.state:
        return {}
    _check_names(part, "factors")
    saved = part.get("factors")
    return {ours: saved[name] for name, ours in match_names(saved, own).items()}


def _read_buckets(part: Entries, own: Collection[str]) -> list[list[str]]:
    """Returns the parameter names in each of the DDP hook's saved buckets, translated to this model's names."""
    saved = part.get("buckets")
    if not isinstance(saved, list) or not all(
        isinstance(names, list) and all(isinstance(name, str) for name in names) for names in saved
    ):
        raise part.wrong("buckets", "lists of names of parameters")
    ours = match_names((name for names in saved for name in names), own)
    return [[ours[name] for name in names if name in ours] for names in saved]


def _check_names(part: Entries, key: str) -> None:
    if key in (*BY_NAME, "factors"):
        tensors = part.part(key)
        for name, tensor in tensors.state.items():
            if not isinstance(tensor, torch.Tensor):
                raise tensors.wrong(name, "a tensor")
    got = part.get(key)
    if not isinstance(got, (Mapping, list, tuple)) or not all(isinstance(name, str) for name in got):
        raise part.wrong(key, "names of parameters")


def _abbreviate_names(names: Collection[str]) -> str:
    shown = ", ".join(repr(name) for name in sorted(names)[:3])
    return shown if len(names) <= 3 else f"{shown} and {len(names) - 3} more"


def inherited(rank: int, ranks: int, states: Sequence[dict[str, Any]], key: str) -> dict[str, torch.Tensor]:
    """Returns the saved tensors that rank `rank` of `ranks` takes over, by parameter name.

    Each is the sum over the saved ranks r with r % ranks == rank, weighted so that the mean over ranks is unchanged.
    """
    mine = (state for state in states if heir_of(state["rank"], range(ranks)) == rank)
    return _weighted_sum((state[key], ranks / state["ranks"]) for state in mine)


def worker_residuals(
    saved: Sequence[Mapping[str, Any]], rank: int, workers: Sequence[int], *, averages: bool
) -> dict[str, torch.Tensor]:
    """Returns the residuals that a parameter server's worker takes over, by parameter name. Warns of lost ones.

    averages: the servers apply the mean over workers rather than the sum. The residuals are weighted so that their
        total effect on the model is unchanged.
    """
    by_rank = {each["rank"]: each["residuals"] for each in saved}
    before = saved[0]["workers"]
    mine = sorted(old for old in before if heir_of(old, workers) == rank)
    warn_of_residuals("ParameterServer", rank, [old for old in mine if old not in by_rank])
    weight = (len(workers) if averages else 1) / (len(before) if saved[0]["averages"] else 1)
    return _weighted_sum((by_rank.get(old, {}), weight) for old in mine)


def heir_of(rank: int, present: Sequence[int]) -> int:
    """Returns which of the `present` ranks takes over the state saved by `rank`: `rank` itself if it is present."""
    return rank if rank in present else present[rank % len(present)]


def _weighted_sum(terms: Iterable[tuple[Mapping[str, torch.Tensor], float]]) -> dict[str, torch.Tensor]:
    total: dict[str, torch.Tensor] = {}
    for tensors, weight in terms:
        for name, tensor in tensors.items():
            term = tensor.detach().float().cpu() * weight  # Ranks may have saved tensors of different devices.
            total[name] = total[name] + term.reshape(total[name].shape) if name in total else term
    return total


def load_feedback(comm: Position, reducer: Reducer, names: Names, states: Sequence[dict[str, Any]]) -> None:
    """Loads this rank's share of what read_feedback() returned."""
    store = reducer.store
    store.forget()
    compressed = {key: name for key, name in names.items() if key not in store.dense_velocities}
    for kind in store.dtypes:
        store.load(kind, by_key(inherited(comm.rank, comm.size, states, kind), compressed))
    for name, velocity in by_name(store.dense_velocities, names).items():
        saved = states[0]["velocities"].get(name) if states else None
        velocity.zero_() if saved is None else velocity.copy_(saved)
    store.load_factors(by_key(states[0]["factors"], names) if states else {})
    for view in store.views:
        view.step = max((state["step"] for state in states), default=0)
    reducer.load_state_dict(states[0]["feedback"] if states else {})
