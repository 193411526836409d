"""Compression inside FSDP2: gradients with error feedback, and weights in 8 bits (ZeRO++, arXiv 2306.10209).

fully_shard(model)
state = pycoll.torch.compress_fsdp(model)
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ..arguments import check_number
from ..codec import Codec
from ..errors import Error, InvalidArgument
from ..messages.agreement import agreement
from ..optim.checkpoint import entries_of, full_state, states_of
from ..optim.compression import Compression
from ..optim.feedback.saved import header, inherited, read_hook_states
from ..optim.sharding.codecs import check_keeps_weights, shard_compression
from ..optim.sparse_warning import warn_if_sparse
from ..trace.journal import journal
from .fsdp_collectives import AllGather, Link, Passes, ReduceScatter
from .fsdp_residuals import Residuals
from .group import make_group

_WHO = "compress_fsdp"


@dataclass
class _Group:
    """What is kept for one of FSDP's parameter groups."""

    names: dict[Any, str]  # by torch's FSDPParam
    passes: Passes
    residuals: Residuals


class FSDPState:
    """The communicators and residuals of a model's FSDP modules. Created by :func:`compress_fsdp`."""

    def __init__(self, model: torch.nn.Module, codec: Any, weight_codec: Any, timeout: float) -> None:
        found = _groups_of(model)
        self._rank, self._ranks = dist.get_rank(), dist.get_world_size()
        self._timeout = check_number(_WHO, "timeout", timeout, above=0)
        self._links: dict[Any, Link] = {}  # by process group
        links = [(self._link(group.mesh_info), self._link(group.post_forward_mesh_info)) for _, group in found]
        try:
            self._how, weights = self._agree(codec, weight_codec)
        except Error:
            self.close()
            raise
        modules = {module: name for name, module in model.named_modules()}
        self._groups: list[_Group] = []
        for (module, group), (link, after_forward) in zip(found, links, strict=True):
            if link is None:  # not sharded, so that FSDP calls neither collective
                continue
            names = {parameter: _name_of(parameter, modules) for parameter in group.fsdp_params}
            ours = _Group(names, Passes(), Residuals(self._how, names))
            gather = AllGather(group, weights, ours.passes, link, after_forward)
            _install(module, group, gather, ReduceScatter(group, self._how, ours.passes, link, ours.residuals))
            self._groups.append(ours)
        warn_if_sparse(_WHO, self._rank, self._how, None, model.parameters())
        journal().systems.add(self)

    def stats(self) -> dict[str, Any]:
        """This rank's ``operations``, ``wire_bytes`` and ``failures``, of all-gathers and reduce-scatters together.
        ``"buckets"`` has the ``residual_norm`` of each parameter group, with error feedback."""
        counts = [link.comm.stats() for link in self._links.values()]
        totals = {key: sum(each[key] for each in counts) for key in ("operations", "wire_bytes", "failures")}
        kept = [group.residuals for group in self._groups if self._how and self._how.feedback]
        return {**totals, "buckets": [{"residual_norm": _norm(each.store.tensors()) / each.scale} for each in kept]}

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals by parameter name. They differ between ranks, so each rank saves its own."""
        return {
            **header(self._rank, self._ranks, max((group.passes.count for group in self._groups), default=0)),
            "steps": {name: group.passes.count for group in self._groups for name in group.names.values()},
            "scales": {name: group.residuals.scale for group in self._groups for name in group.names.values()},
            "residuals": {
                name: each for group in self._groups for name, each in group.residuals.store.save("residuals").items()
            },
        }

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the combined state_dicts of all ranks on rank `root`; None on the others. Collective."""
        state = self.state_dict()
        every: Any = [None] * self._ranks if self._rank == root else None
        dist.gather_object(state, every, root)
        return full_state(state, every)

    def load_state_dict(self, states: dict[str, Any] | Sequence[dict[str, Any]]) -> None:
        """Loads this rank's state, a full one, or the states of all former ranks, which may have been more or fewer.
        The mean of the residuals over ranks stays as it was."""
        how = self._how
        named = {name: parameter for group in self._groups for parameter, name in group.names.items()}
        kept = {
            name: torch.empty(parameter._orig_size, device="meta")
            for name, parameter in named.items()
            if how and how.feedback and how.takes(parameter.sharded_param)
        }
        saved = read_hook_states(self._rank, self._ranks, kept, states, named, _WHO)
        first = entries_of(states_of(states)[0], self._rank)
        steps, scales = first.part("steps"), first.part("scales")
        names = [next(iter(group.names.values())) for group in self._groups]
        counts = [steps.whole(name) if name in steps.state else saved[0]["step"] for name in names]
        units = [scales.positive(name) if name in scales.state else 1.0 for name in names]
        residuals = inherited(self._rank, self._ranks, saved, "residuals")
        for group, count, scale in zip(self._groups, counts, units, strict=True):
            group.passes.count = count
            group.residuals.load(residuals, scale)

    def close(self) -> None:
        """Closes the communicators, after which the model cannot gather its parameters for a pass."""
        for link in self._links.values():
            link.comm.close()

    def _link(self, mesh_info: Any) -> Link | None:
        """Between the ranks that share a mesh's shards; None if one rank has them all. Collective over these."""
        group = getattr(mesh_info, "shard_process_group", None)
        if group is None or group.size() == 1:
            return None
        if group not in self._links:
            store = dist.PrefixStore("pycoll.fsdp", c10d._get_process_group_store(group))
            members = dist.get_process_group_ranks(group)
            made = make_group(store, group.rank(), group.size(), self._timeout, "fsdp", members)
            self._links[group] = Link(made.communicator)
        return self._links[group]

    def _agree(self, codec: Any, weight_codec: Any) -> tuple[Compression | None, Compression | None]:
        """What the arguments mean, if they are the same on all ranks that exchange shards. Collective."""

        def meant() -> tuple[Compression | None, Compression | None]:
            weights = shard_compression(_WHO, self._rank, "weight_codec", weight_codec)
            check_keeps_weights(_WHO, self._rank, weights)
            return shard_compression(_WHO, self._rank, "codec", codec), weights

        for link in self._links.values():
            with agreement(link.comm, _WHO) as facts:
                facts["codec"], facts["weight_codec"] = map(str, meant())
        return meant()


def _groups_of(model: Any) -> list[tuple[Any, Any]]:
    """Each of torch's FSDPParamGroups in the model, with a module that has it."""
    modules = model.modules() if isinstance(model, torch.nn.Module) else ()
    found = {}
    for module in modules:
        if not hasattr(module, "_get_fsdp_state"):
            continue
        if not hasattr(module, "set_custom_all_gather"):
            raise Error(f"{_WHO} needs a torch whose FSDP2 has set_custom_all_gather, got {torch.__version__}")
        state = module._get_fsdp_state()
        groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
        found.update({group: module for group in groups if group is not None})  # Modules may share one.
    if not found:
        rank = dist.get_rank() if dist.is_initialized() else 0
        raise InvalidArgument(
            f"{_WHO}: rank {rank} got a {type(model).__name__} without sharded parameters, wanted a model after "
            "fully_shard(model)"
        )
    return [(module, group) for group, module in found.items()]


def _install(module: Any, group: Any, gather: AllGather, scatter: ReduceScatter) -> None:
    if len(getattr(module._get_fsdp_state(), "_fsdp_param_groups", ())) > 1:  # The setters refuse a mesh for each.
        group._all_gather_comm, group._reduce_scatter_comm = gather, scatter
    else:
        module.set_custom_all_gather(gather)
        module.set_custom_reduce_scatter(scatter)


def _name_of(parameter: Any, modules: dict[torch.nn.Module, str]) -> str:
    place = parameter._module_info
    return ".".join(filter(None, [modules.get(place.module, ""), place.param_name]))


def _norm(tensors: Sequence[torch.Tensor]) -> float:
    return math.hypot(*(float(torch.linalg.vector_norm(each, dtype=torch.float32)) for each in tensors))


def compress_fsdp(
    model: torch.nn.Module,
    codec: Codec | Compression | str | None = "int4",
    weight_codec: Codec | Compression | str | None = "int8",
    *,
    timeout: float = 300.0,
) -> FSDPState:
    """Compresses the reduce-scatters and all-gathers of all FSDP2 modules in `model`. Call it after the last
    ``fully_shard``, on all ranks.

    The process groups may be of any backend: shards travel over communicators of pycoll's own. Vectors and small
    parameters travel as they are. Sharded parameters, which the optimizer steps, are never rounded.

    Args:
        model: a module that ``fully_shard`` was applied to, or one that contains such modules.
        codec: for gradients: any but PowerSGD and SharedScale, or a pycoll.Compression without momentum and clip_norm.
            Error feedback takes 4 bytes on every rank for each trained element of the whole model; a Compression can
            halve that, or do without. None: gradients travel as they are.
        weight_codec: for the weights that forward and backward passes compute with: Int8, Int4, Fp8, Cast or Identity,
            or a Compression of one. None: they travel as they are.
        timeout: deadline of every operation in seconds.

    Returns:
        The state, for checkpoints and statistics. The model keeps working without a reference to it.

    Raises:
        InvalidArgument: an argument is invalid, or the model is not sharded.
        MismatchError: ranks have different codecs.
    """
    return FSDPState(model, codec, weight_codec, timeout)
