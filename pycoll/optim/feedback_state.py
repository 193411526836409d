"""What error feedback keeps: saved, loaded and broadcast."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch

from .broadcast import broadcast_tensors
from .buckets import Bucket
from .checkpoint import warn_of_residuals
from .compressed_bucket import CompressedBucket

if TYPE_CHECKING:
    from ..comm import Communicator


def save_feedback(
    comm: Communicator, buckets: Sequence[Bucket | CompressedBucket], common: bool = False
) -> dict[str, Any]:
    """What this rank has not sent yet, and its momentum, by parameter name; of these what all ranks have in common."""
    residuals, velocities, step = {}, {}, 0
    for bucket in buckets:
        if isinstance(bucket, Bucket):
            velocities.update({name: velocity.clone() for name, velocity in bucket.velocities.items()})
            continue
        step = bucket.step
        if common:
            continue
        if bucket.residual is not None:
            residuals.update(bucket.state_of(bucket.residual))
        if bucket.velocity is not None:
            velocities.update(bucket.state_of(bucket.velocity))
    return {"rank": comm.rank, "ranks": comm.size, "step": step, "residuals": residuals, "velocities": velocities}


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
