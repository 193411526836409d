"""Compression inside FSDP2: gradients with error feedback, and weights in 8 bits (ZeRO++, arXiv 2306.10209).

fully_shard(model)
state = pycoll.torch.compress_fsdp(model)
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ...base.arguments import check_number
from ...base.migrations import lift_fsdp
from ...codec import Codec
from ...errors import Error, InvalidArgument, MismatchError
from ...runtime.messages.agreement import agreement
from ...runtime.monitor.journal import journal
from ...runtime.torch_internals.checkpoint_planners import per_rank
from ...runtime.torch_internals.fsdp import param_groups_of
from ...training.gradients.argument import (
    check_keeps_weights,
    replica_compression,
    scatter_compression,
    shard_compression,
)
from ...training.gradients.attached import ModelFeedback
from ...training.gradients.auto.auto_codec import read_choice
from ...training.gradients.compression import Compression
from ...training.gradients.saved import header, inherited, read_residuals
from ...training.gradients.warnings import warn_if_sparse
from ...training.state.checkpoint import check_residuals, entries_of, full_state, states_of
from ...training.state.state_dicts import Entries
from .buffers import copied_parameters
from .collectives import AllGather, Passes, ReduceScatter
from .connections import Connections
from .replicas import AllReduce, replicas_of, set_all_reduce
from .residuals import Residuals
from .saved_shards import of_own_model, shard_of, with_own_shards

_CALLER, _SAME_AS_CODEC = "compress_fsdp", "same"


@dataclass
class _Group:
    """The state that pycoll keeps for one of FSDP's parameter groups."""

    fsdp: Any  # torch's FSDPParamGroup
    names: dict[Any, str]  # by torch's FSDPParam
    passes: Passes
    residuals: Residuals  # Those of the reduce-scatter.
    shard_residuals: Residuals  # Those of the all-reduce between replicas.
    all_reduce: AllReduce | None = None


class FSDPState(ModelFeedback):
    """The communicators and residuals of a model's FSDP modules. Created by :func:`compress_fsdp`."""

    _is_implicit = False  # The script does not know of it, and keeps torch's collectives wherever there is no codec.

    def __init__(
        self,
        model: torch.nn.Module,
        codec: Any,
        weight_codec: Any,
        timeout: float,
        replica_codec: Any = _SAME_AS_CODEC,
        *,
        caller: str = _CALLER,
    ) -> None:
        found = groups_of(model)
        self._rank, self._ranks = dist.get_rank(), dist.get_world_size()
        self._connections = connections = self._connect(check_number(_CALLER, "timeout", timeout, above=0))
        self._caller = caller
        follows_codec = isinstance(replica_codec, str) and replica_codec == _SAME_AS_CODEC
        links = [[connections.link(each) for each in process_groups_of(group)] for _, group in found]
        try:
            compression, weights, between = self._agree_on_codecs(
                codec, weight_codec, codec if follows_codec else replica_codec
            )
        except Error:
            self.close()
            raise
        modules = {module: name for name, module in model.named_modules()}
        copied = copied_parameters([parameter for _, group in found for parameter in group.fsdp_params])
        self._groups: list[_Group] = []
        for (module, group), (link, after_forward, replicas) in zip(found, links, strict=True):
            if link is None and replicas is None:  # FSDP calls no collective.
                continue
            names = {parameter: _name_of(parameter, modules) for parameter in group.fsdp_params}
            scatters, scattering = connections.for_mesh("auto", compression, link, replicas)
            sums, summing = connections.for_mesh("replica_auto", between, replicas, link)
            residuals = Residuals(scattering, names, link.comm if link else None)
            shard_residuals = Residuals(summing, names, replicas.comm if replicas else None)
            group_state = _Group(group, names, Passes(), residuals, shard_residuals)
            scatter = None
            if link and (compression or not self._is_implicit):
                scatter = ReduceScatter(group, scattering, group_state.passes, link, group_state.residuals)
                scatter.auto = scatters
                gather = AllGather(group, weights, group_state.passes, link, after_forward)
                self._replace_collectives(module, group, gather, scatter)
            if replicas and summing:
                # Replicas may run different numbers of reduce-scatters, but checkpoints have one count for both.
                passes = Passes() if self._is_implicit else group_state.passes
                group_state.all_reduce = AllReduce(
                    group, summing, passes, connections.duplicate(replicas), shard_residuals
                )
                group_state.all_reduce.auto, group_state.all_reduce.counts_passes = (
                    sums,
                    scatter is None or self._is_implicit,
                )
            self._groups.append(group_state)
            group._pycoll_state, group._pycoll_copied = self, copied  # The caller need not keep the state.
        if self._groups and (compression or between):
            self._attach(module for module, _ in found)
        for group_state in self._groups:
            set_all_reduce(group_state.fsdp, group_state.all_reduce)
        for each in [compression] if between == compression else [compression, between]:
            warn_if_sparse(_CALLER, self._rank, each, model.parameters())
        journal().systems.add(self)

    def stats(self) -> dict[str, Any]:
        """Returns this rank's counts of operations, bytes and failures, summed over the model's pycoll communicators.

        ``"buckets"`` has the ``residual_norm`` of each FSDP parameter group that uses error feedback.
        """
        counts = [comm.stats() for comm in self._connections.communicators()]
        names = ("operations", "wire_bytes", "saved_bytes", "failures")
        totals = {key: sum(each[key] for each in counts) for key in names}
        pairs = [(group.residuals, group.shard_residuals) for group in self._groups]
        norms = [math.hypot(a.norm(), b.norm()) for a, b in pairs if a.store.dtypes or b.store.dtypes]
        return {**totals, "buckets": [{"residual_norm": norm} for norm in norms]}

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals by parameter name. They differ between ranks, so each rank saves its own."""
        state = header(self._rank, self._ranks, max((group.passes.count for group in self._groups), default=0))
        state |= {key: {} for key in ("steps", "scales", "residuals", "shards", "shard_scales", "shard_residuals")}
        for group in self._groups:
            names = group.names.values()
            state["feedback"] = group.residuals.reducer.state_dict(has_scale=False)
            state["steps"] |= dict.fromkeys(names, group.passes.count)
            state["scales"] |= dict.fromkeys(names, group.residuals.scale)
            state["residuals"] |= group.residuals.store.save("residuals")
            if shards := group.shard_residuals.store.save("residuals"):
                state["shards"] |= {name: shard_of(parameter) for parameter, name in group.names.items()}
                state["shard_scales"] |= dict.fromkeys(names, group.shard_residuals.scale)
                state["shard_residuals"] |= shards
        for key, auto in self._connections.auto_codecs():
            state.setdefault(key, auto.state_dict())
        return per_rank(state)

    def full_state_dict(self, root: int = 0) -> dict[str, Any] | None:
        """Returns the combined state_dicts of all ranks on rank `root`; None on the others. Collective."""
        state = self.state_dict()
        every: Any = [None] * self._ranks if self._rank == root else None
        dist.gather_object(state, every, root)
        return full_state(state, every)

    def load_state_dict(self, states: dict[str, Any] | Sequence[dict[str, Any]]) -> None:
        """Loads this rank's state dict, a full_state_dict(), or the state dicts of all ranks of the saved run.

        The saved run may have had more or fewer ranks. The residuals' mean over the ranks is preserved.
        """
        rank, ranks = self._rank, self._ranks
        named = {name: parameter for group in self._groups for parameter, name in group.names.items()}
        whole = {name for group in self._groups for name in group.residuals.names_with_feedback()}
        sharded = {name for group in self._groups for name in group.shard_residuals.names_with_feedback()}
        kept = {name: torch.empty(named[name]._orig_size, device="meta") for name in whole}
        members = {each for group in self._groups for each in group.fsdp.mesh_info.mesh.mesh.flatten().tolist()}
        own = of_own_model([lift_fsdp(state) for state in states_of(states)], members, rank, ranks)
        saved = read_residuals(rank, ranks, kept, own, named, _CALLER)
        if not any(state["residuals"] for state in saved):  # Otherwise missing ranks have been reported.
            check_residuals(_CALLER, rank, ranks, [each | {"residuals": each.get("shard_residuals")} for each in saved])
        first = entries_of(saved[0], rank)
        progress = [_read_passes_and_scales(first, next(iter(group.names.values()))) for group in self._groups]
        mine = [with_own_shards(each, rank, named, whole, sharded) for each in saved if each["rank"] % ranks == rank]
        residuals, shards = (inherited(rank, ranks, mine, key) for key in ("residuals", "shard_residuals"))
        for auto, choice in [(auto, read_choice(first, key)) for key, auto in self._connections.auto_codecs()]:
            auto.resume_averaging(choice)
        for group, (count, scale, shard_scale) in zip(self._groups, progress, strict=True):
            group.passes.count = count
            group.residuals.load(residuals, scale if saved[0]["residuals"] else shard_scale, saved[0]["feedback"])
            group.shard_residuals.load(shards, shard_scale, saved[0]["feedback"])

    def close(self) -> None:
        """Closes the communicators, after which the model cannot gather its parameters for a pass."""
        for comm in self._connections.communicators():
            comm.close()

    def _connect(self, timeout: float) -> Connections:
        return Connections(timeout, is_implicit=False)

    def _replace_collectives(self, module: Any, group: Any, gather: AllGather, scatter: ReduceScatter) -> None:
        if len(param_groups_of(module._get_fsdp_state())) > 1:  # The setters refuse a mesh for each.
            group._all_gather_comm, group._reduce_scatter_comm = gather, scatter
        else:
            module.set_custom_all_gather(gather)
            module.set_custom_reduce_scatter(scatter)

    def _agree_on_codecs(self, codec: Any, weight_codec: Any, replica_codec: Any) -> list[Compression | None]:
        """Returns each argument's Compression or None, after checking that the mesh's ranks agree. Collective."""
        given = "codec", "weight_codec", "replica_codec"

        def parse_codecs() -> list[Compression | None]:
            found = [
                scatter_compression(self._caller, self._rank, codec),
                shard_compression(_CALLER, self._rank, "weight_codec", weight_codec),
                replica_compression(self._caller, self._rank, replica_codec),
            ]
            check_keeps_weights(_CALLER, self._rank, found[1])
            return found

        refusal = None
        for link in self._connections.links.values():
            try:
                with agreement(link.comm, _CALLER) as facts:
                    if refusal:  # The other replicas have to learn of it too.
                        raise refusal
                    facts.update(zip(given, map(str, parse_codecs()), strict=True))
            except (InvalidArgument, MismatchError) as error:
                refusal = error
        if refusal:
            raise refusal
        return parse_codecs()


def process_groups_of(group: Any) -> list[Any]:
    """Returns an FSDPParamGroup's three process groups, each of which may be None.

    They are the group that shards the parameters, the one that shards them after the forward pass
    (reshard_after_forward), and the group of HSDP's replicas.
    """
    meshes = group.mesh_info, group.post_forward_mesh_info
    return [*(getattr(mesh, "shard_process_group", None) for mesh in meshes), replicas_of(group)]


def groups_of(model: Any) -> list[tuple[Any, Any]]:
    """Returns (module, FSDPParamGroup) for each parameter group in the model. Raises InvalidArgument if none."""
    modules = model.modules() if isinstance(model, torch.nn.Module) else ()
    found = {}
    for module in modules:
        if not hasattr(module, "_get_fsdp_state"):
            continue
        found.update(dict.fromkeys(param_groups_of(module._get_fsdp_state()), module))  # Modules may share one.
    if not found:
        rank = dist.get_rank() if dist.is_initialized() else 0
        raise InvalidArgument(
            f"{_CALLER}: rank {rank} got a {type(model).__name__} without sharded parameters, wanted a model after "
            "fully_shard(model)"
        )
    return [(module, group) for group, module in found.items()]


def _name_of(parameter: Any, modules: dict[torch.nn.Module, str]) -> str:
    place = parameter._module_info
    return ".".join(filter(None, [modules.get(place.module, ""), place.param_name]))


def _read_passes_and_scales(saved: Entries, name: str) -> tuple[int, float, float]:
    """Returns the saved pass count and two loss scales of the FSDP parameter group that has the parameter `name`.

    The first scale is that of the reduce-scatter's residuals, and the second that of the HSDP all-reduce's residuals.
    """
    steps, scales, shard_scales = map(saved.part, ("steps", "scales", "shard_scales"))
    count = steps.whole(name) if name in steps.state else saved.whole("step")
    scale = scales.positive(name) if name in scales.state else 1.0
    return count, scale, shard_scales.positive(name) if name in shard_scales.state else scale


def compress_fsdp(
    model: torch.nn.Module,
    codec: Codec | Compression | str | None = "int4",
    weight_codec: Codec | Compression | str | None = "int8",
    *,
    replica_codec: Codec | Compression | str | None = _SAME_AS_CODEC,
    timeout: float = 300.0,
) -> FSDPState:
    """Compresses the reduce-scatters, all-gathers and HSDP all-reduces of all FSDP2 modules in `model`. Call it after
    the last ``fully_shard``, on all ranks.

    The process groups may be of any backend: shards travel over communicators of pycoll's own. Vectors and small
    parameters travel as they are. Sharded parameters, which the optimizer steps, are never rounded. No two parameters
    share a quantization scale. The second all-gather of reshard_after_forward=NUMBER is not compressed, so that both
    passes see the same weights. Under a GradScaler, sparse codecs and Sign block the host to read the loss scale.

    Args:
        model: a module that ``fully_shard`` was applied to, or one that contains such modules.
        codec: for gradients: any but PowerSGD and SharedScale, or a pycoll.Compression without momentum and clip_norm.
            Error feedback takes 4 bytes on every rank for each trained element of the whole model; a Compression can
            halve that, or do without. None: gradients travel as they are. "auto" measures the step and the link; in
            reduce-scatters it rounds stochastically to int8 or int4, and keeps no residual.
        weight_codec: for the weights that forward and backward passes compute with: Int8, Int4, Fp8, Cast or Identity,
            or a Compression of one. None: they travel as they are.
        replica_codec: for the all-reduce of gradients between HSDP's replicas, by default the same as `codec`. Its
            error feedback takes 4 bytes for each element of this rank's shards. None: torch's own all-reduce.
        timeout: deadline of every operation in seconds.

    Returns:
        The state, for checkpoints and statistics. The model keeps working without a reference to it.

    Raises:
        InvalidArgument: an argument is invalid, or the model is not sharded.
        MismatchError: ranks have different codecs.
    """
    return FSDPState(model, codec, weight_codec, timeout, replica_codec)
