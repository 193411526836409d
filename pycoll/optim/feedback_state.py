"""What error feedback keeps: saved, loaded and broadcast."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch

from ..comm import Communicator
from ..errors import InvalidArgument
from ..messages.state_dicts import VERSION, Entries
from .broadcast import broadcast_tensors
from .buckets import Bucket
from .checkpoint import (
    check_rank,
    check_residuals,
    check_torch_state,
    entries_of,
    states_of,
    warn_of_loss,
    warn_of_residuals,
)
from .compressed_bucket import CompressedBucket
from .parameter_names import match_names

BY_NAME = ("residuals", "velocities")  # the entries that have a tensor for each parameter's name


def save_feedback(
    comm: Communicator, buckets: Sequence[Bucket | CompressedBucket], common: bool = False
) -> dict[str, Any]:
    """What this rank has not sent yet, and its momentum, by parameter name; of these what all ranks have in common."""
    residuals, velocities, factors, step = {}, {}, {}, 0
    for bucket in buckets:
        if isinstance(bucket, Bucket):
            velocities.update({name: velocity.clone() for name, velocity in bucket.velocities.items()})
            continue
        step = bucket.step
        if common:
            continue
        factors.update(bucket.saved_factors())
        if bucket.residual is not None:
            residuals.update(bucket.state_of(bucket.residual))
        if bucket.velocity is not None:
            velocities.update(bucket.state_of(bucket.velocity))
    own = {"version": VERSION, "rank": comm.rank, "ranks": comm.size, "step": step}
    return {**own, "residuals": residuals, "velocities": velocities, **({"factors": factors} if factors else {})}


def read_feedback(
    comm: Communicator, buckets: Sequence[Bucket | CompressedBucket], states: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Our parts of a DistributedOptimizer's states, with this model's names for parameters. Changes nothing.

    Raises InvalidArgument for a newer or damaged state, and warns of what cannot be taken over.
    """
    who = "DistributedOptimizer"
    wholes = [entries_of(state, comm.rank) for state in states]
    parts = [whole.part("pycoll").versioned() for whole in wholes if "pycoll" in whole.state]
    check_torch_state(wholes[0])
    kept: dict[str, dict[str, torch.Tensor]] = {"residuals": {}, "velocities": {}, "seen": {}}
    for bucket in buckets:
        if isinstance(bucket, Bucket):
            kept["velocities"].update(bucket.velocities)
            continue
        named = {entry.name: entry.parameter for entry in bucket.entries}
        kept["seen"].update(named)
        for memory, key in ((bucket.residual, "residuals"), (bucket.velocity, "velocities")):
            if memory is not None:
                kept[key].update(named)
    saved = _read(who, comm.rank, parts, kept)
    for state, part in zip(saved, parts, strict=True):
        state["factors"] = _factors(part, kept["seen"])
    if len(parts) < len(wholes) and (kept["residuals"] or kept["velocities"]):
        warn_of_loss(who, comm.rank, "got a state without the key 'pycoll', so the codec's residuals start from zero")
    check_residuals(who, comm.rank, comm.size, saved)
    return saved


def read_hook_states(
    rank: int, ranks: int, kept: Mapping[str, torch.Tensor], states: Any, own: Collection[str], who: str = "state"
) -> list[dict[str, Any]]:
    """As read_feedback(), of what the hook's load_state_dict() got. kept: the parameters that have residuals; own:
    the names of all. who: opens warnings."""
    parts = [entries_of(each, rank).versioned() for each in states_of(states)]
    saved = _read(who, rank, parts, {"residuals": kept})
    for state, part in zip(saved, parts, strict=True):
        state.update(factors=_factors(part, own), buckets=_buckets(part, own))
        state["passes"] = part.whole("passes") if "passes" in part.state else part.whole("step")
    check_residuals(who, rank, ranks, saved)
    return saved


def _read(
    who: str, rank: int, parts: Sequence[Entries], kept: Mapping[str, Mapping[str, torch.Tensor]]
) -> list[dict[str, Any]]:
    """kept: for each entry that names parameters, those of this model that it is wanted for."""
    for part in parts:
        check_rank(part)
        part.whole("step")
        for key in kept:
            _check_names(part, key)
    names = match_names(
        (name for part in parts for key in kept for name in part.get(key)),
        (name for own in kept.values() for name in own),
    )
    saved = [dict(part.state) for part in parts]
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
            here = f"it keeps them for {_some(own)}" if own else "it keeps none"
            warn_of_loss(who, rank, f"drops the saved {key} of {_some(lost)}, which match no parameter: {here}")
    return saved


def _factors(part: Entries, own: Collection[str]) -> dict[str, torch.Tensor]:
    """PowerSGD's factors by this model's names. They are optional, and only a first guess: nothing is owed to them."""
    if "factors" not in part.state:
        return {}
    _check_names(part, "factors")
    saved = part.get("factors")
    return {ours: saved[name] for name, ours in match_names(saved, own).items()}


def _buckets(part: Entries, own: Collection[str]) -> list[list[str]]:
    """This model's names in each of the hook's buckets, which are optional."""
    saved = part.state.get("buckets", [])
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


def _some(names: Collection[str]) -> str:
    shown = ", ".join(repr(name) for name in sorted(names)[:3])
    return shown if len(names) <= 3 else f"{shown} and {len(names) - 3} more"


def inherited(rank: int, ranks: int, states: Sequence[dict[str, Any]], key: str) -> dict[str, torch.Tensor]:
    """What rank `rank` of `ranks` takes over, by parameter name: the sum of what was saved by ranks that equal it
    modulo `ranks`, weighted so that the mean over ranks, which is what the model is owed, stays as it was."""
    total: dict[str, torch.Tensor] = {}
    for state in states:
        if state["rank"] % ranks == rank:
            for name, saved in state[key].items():
                own = saved.float().cpu() * (ranks / state["ranks"])  # ranks save what is on their own devices
                total[name] = total[name] + own if name in total else own
    return total


def load_feedback(
    comm: Communicator, buckets: Sequence[Bucket | CompressedBucket], states: Sequence[dict[str, Any]]
) -> None:
    """Takes over this rank's residuals and velocities; those of dense buckets are the same on all ranks."""
    for bucket in buckets:
        if isinstance(bucket, Bucket):
            for name, velocity in bucket.velocities.items():
                saved = states[0]["velocities"].get(name) if states else None
                velocity.zero_() if saved is None else velocity.copy_(saved)
            continue
        for memory, key in ((bucket.residual, "residuals"), (bucket.velocity, "velocities")):
            if memory is not None:
                bucket.set_state(memory, inherited(comm.rank, comm.size, states, key))
        bucket.load_factors(states[0]["factors"] if states else {})
        bucket.step = max((state["step"] for state in states), default=0)


def broadcast_feedback(comm: Communicator, buckets: Sequence[Bucket | CompressedBucket], root: int) -> None:
    """Overwrites what is the same on all ranks, numbers of steps and velocities of dense buckets, with rank `root`'s.
    Collective."""
    for bucket in buckets:
        if isinstance(bucket, Bucket):
            broadcast_tensors(comm, bucket.velocities.values(), root)
            continue
        step = torch.tensor([bucket.step])
        broadcast_tensors(comm, [step], root)
        if bucket.step == 0 < int(step) and bucket.residual is not None:  # only the root has loaded something
            warn_of_residuals("broadcast_state", comm.rank, [comm.rank])
        bucket.step = int(step)
