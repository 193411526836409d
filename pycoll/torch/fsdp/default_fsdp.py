"""What PYCOLL_CODEC gives to a model of FSDP2: compressed gradients between hosts, and nothing else."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from ...errors import DeviceError
from ...gradients.argument import without_residual
from ...gradients.compression import Compression
from ...torch_internals.codec_option import Option
from ..payloads.kernel_check import why_no_kernels
from ..payloads.link import GroupLink, spans_hosts, timeout_of
from .state import FSDPState, groups_of, process_groups_of


class _ImposedState(FSDPState):
    _is_imposed = True

    def _attach(self, parts: Iterable[Any]) -> None:
        """A snapshot is restored before the first backward pass has made this state, so it must not contain it."""


def compress(model: torch.nn.Module, option: Option) -> None:
    """Collective over the model's meshes."""
    groups = [group for _, group in groups_of(model)]

    def say(sentence: str) -> None:
        if dist.get_rank() == 0:
            option.say(f"FSDP2 {sentence}")

    if any(hasattr(each, "_pycoll_state") or _has_own_reduce_scatter(each) for each in groups):
        return say("stays as it is, since the script has replaced its collectives")
    meshes = list(dict.fromkeys(tuple(process_groups_of(each)[::2]) for each in groups))
    shards, replicas = _crossings(meshes, groups[0].device)
    if not (shards or replicas):
        return say("stays as it is, since its ranks are on one host")
    who = f"FSDP2 under {option.variable}"
    if why := why_no_kernels(groups[0].device, _links(meshes, groups[0].device)):
        if option.codec != "auto":
            raise DeviceError(f"{who}: rank {dist.get_rank()} got {option.codec}, but {why}")
        return say(f"stays as it is, since {why}")
    how: Compression | None = without_residual(who, option.codec) if shards else None
    timeout = timeout_of(next(group for mesh in meshes for group in mesh if group is not None))
    _ImposedState(model, how, None, timeout, option.codec if replicas else None, who=who)
    if option.codec != "auto":
        say("compresses its gradients between hosts" + (f", those of shards with {how.codec!r}" if how else ""))
    if shards:
        say(
            "gathers its weights between hosts uncompressed, and they are most of the bytes; shard only within hosts "
            "(HSDP), or call pycoll.torch.compress_fsdp(model)"
        )
    return None


def _crossings(meshes: list[tuple[Any, ...]], device: torch.device) -> list[int]:
    """Whether any rank's shards, and any rank's replicas, are on several hosts."""
    found = np.array([[group is not None and spans_hosts(group, device) for group in mesh] for mesh in meshes])
    crossings: Any = found.any(0).astype(np.int64)
    for link in _links(meshes, device):
        crossings = link.allreduce(crossings, "max")
    return list(crossings)


def _links(meshes: list[tuple[Any, ...]], device: torch.device) -> list[GroupLink]:
    """What passes over these in turn reaches all ranks of the model."""
    return [GroupLink(group, (), device) for mesh in meshes for group in mesh if group is not None and group.size() > 1]


def _has_own_reduce_scatter(group: Any) -> bool:
    return not type(group._reduce_scatter_comm).__module__.startswith("torch.")
