"""Applies PYCOLL_CODEC to an FSDP2 model. Only gradients that cross hosts are compressed, and weights never are."""

import functools
import math
from collections.abc import Callable, Iterable, MutableMapping
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp._fully_shard import _fsdp_collectives

from ...codec.parse import named
from ...errors import DeviceError
from ...runtime.torch_internals.codec_option import NO_MATRIX, Option, stepped_optimizers
from ...runtime.torch_internals.ddp import remove_hooks
from ...training.gradients.argument import without_residual
from ...training.gradients.compression import Compression
from ..payloads import copies
from ..payloads.group_channel import GroupChannel
from ..payloads.kernel_check import why_no_kernels
from ..payloads.link import is_capturing, on_any_rank, spans_hosts, timeout_of
from .collectives import AllGather, ReduceScatter
from .connections import Connections
from .state import FSDPState, groups_of, process_groups_of

Shared = MutableMapping[Any, Connections]  # These are the connections of the script's models, by their meshes.
_DefaultReduceScatter: Any = _fsdp_collectives.DefaultReduceScatter
_REPLACED_MESSAGE = "stays as it is, since the script has replaced its collectives"


class _ReplaceableReduceScatter(_DefaultReduceScatter):
    """Wraps pycoll's reduce-scatter in a subclass of torch's default one, so that a script can still replace it.

    FSDP2's setters replace only an instance of that default class.
    """

    def __init__(self, scatter: ReduceScatter) -> None:
        self._scatter = scatter

    def allocate(self, *args: Any, **named: Any) -> torch.Tensor:
        return self._scatter.allocate(*args, **named)

    def __call__(self, *args: Any, **named: Any) -> Any:
        return self._scatter(*args, **named)


class _ImplicitState(FSDPState):
    _is_implicit = True

    def __init__(self, connections: Connections | None, *args: Any, caller: str) -> None:
        self._shared = connections
        super().__init__(*args, caller=caller)

    def _connect(self, timeout: float) -> Connections:
        return self._shared or Connections(timeout, is_implicit=True)

    def _replace_collectives(self, module: Any, group: Any, gather: AllGather, scatter: ReduceScatter) -> None:
        scatter.plain, group._reduce_scatter_comm = group._reduce_scatter_comm, _ReplaceableReduceScatter(scatter)

    def _attach(self, parts: Iterable[Any]) -> None:
        """Does nothing, so that snapshots omit this state: it would not exist yet when a snapshot is restored."""


class Setup:
    """Installs compression on a root FSDP module under PYCOLL_CODEC.

    It does so before the first backward pass. If other ranks might hold copies of the module's layers, as under tensor
    parallelism, it waits until a CopySearch has shown that they do not.
    """

    def __init__(self, model: torch.nn.Module, option: Option, shared: Shared) -> None:
        self._model, self._option, self._shared = model, option, shared
        self._groups = [group for _, group in groups_of(model)]
        self._search: copies.CopySearch | None = None
        self._handles: list[Any] = []
        self._report = _reporter(option, _meshes_of(self._groups))
        # Once it is set up, these groups have got pycoll's reduce-scatter.
        self._compressed_groups: list[Any] | None = None

    def begin_pass(self) -> None:
        """Tries to install compression before a backward pass.

        Until the set-up has finished, the call is collective over the model's meshes.
        """
        if self._compressed_groups is None:
            self._set_up()
        elif not all(map(_is_compressed, self._compressed_groups)):
            self._report(_REPLACED_MESSAGE)

    def _set_up(self) -> None:
        meshes, device = _meshes_of(self._groups), self._groups[0].device
        ranks = max(math.prod(group.size() for group in _multi_rank_groups([mesh])) for mesh in meshes)
        if self._search is None and copies.may_have_copies(ranks):
            self._search = copies.CopySearch(_multi_rank_groups(meshes), self._report)
            for group in _multi_rank_groups(meshes):
                spans_hosts(group, device)  # It names a rank that lacks the option.
        remove_hooks(self._handles)
        if (search := self._search) and is_capturing(device):
            return
        if not (search and search.begin_pass(device)):
            compress(self._model, self._option, self._shared)
            self._compressed_groups = list(filter(_is_compressed, self._groups))
            return
        self._handles = [
            each.sharded_param.register_post_accumulate_grad_hook(lambda p: search.publish(p, p.grad))
            for group in (self._groups if search.is_comparing else ())
            for each in group.fsdp_params
            if each.sharded_param.requires_grad
        ]


def compress(model: torch.nn.Module, option: Option, shared: Shared | None = None) -> None:
    """Compresses the model's gradients between hosts, or logs why it does not. Collective over the model's meshes."""
    groups, shared = [group for _, group in groups_of(model)], {} if shared is None else shared
    meshes, device = _meshes_of(groups), groups[0].device
    report, dimensions = _reporter(option, meshes), _multi_rank_groups(meshes)
    if any(hasattr(each, "_pycoll_state") or _has_own_reduce_scatter(each) for each in groups):
        return report(_REPLACED_MESSAGE)
    spans = [[group is not None and spans_hosts(group, device) for group in mesh] for mesh in meshes]
    connections = shared.get(key := (*meshes, device.type))
    # Ranks collect a dead model, and with it its connections, at different times.
    facts = [*map(any, zip(*spans, strict=True)), connections is None]
    shards, replicas, is_first = on_any_rank(facts, dimensions, device)
    if not (shards or replicas):
        return report("stays as it is, since its ranks are on one host")
    caller = "FSDP2 under PYCOLL_CODEC"
    if why := why_no_kernels(device, [GroupChannel(group, device) for group in dimensions]):
        if option.codec != "auto":
            raise DeviceError(f"{caller}: rank {dist.get_rank()} got {option.codec}, but {why}")
        return report(f"stays as it is, since {why}")
    compression: Compression | None = without_residual(caller, option.codec) if shards else None
    arguments = model, compression, None, timeout_of(dimensions[0]), option.codec if replicas else None
    shared[key] = connections = _ImplicitState(
        None if is_first else connections, *arguments, caller=caller
    )._connections
    for _, auto in connections.auto_codecs():
        auto.optimizers = stepped_optimizers
        auto.add_model()
    if option.codec != "auto":
        parameters = [each.sharded_param for group in groups for each in group.fsdp_params]
        takes = Compression(named(option.codec)).takes
        of_shards = f", those of shards with {compression.codec!r}" if compression else ""
        has_matrix = any(parameter.requires_grad and takes(parameter) for parameter in parameters)
        report(f"compresses its gradients between hosts{of_shards}" if has_matrix else NO_MATRIX)
    if shards:
        report(
            "gathers its weights between hosts uncompressed, and they are most of the bytes; shard only within hosts "
            "(HSDP), or call pycoll.torch.compress_fsdp(model)"
        )
    return None


def _reporter(option: Option, meshes: list[tuple[Any, ...]]) -> Callable[[str], None]:
    return functools.partial(option.say_of_model, "FSDP2", _multi_rank_groups(meshes))


def _meshes_of(groups: list[Any]) -> list[tuple[Any, ...]]:
    """Returns the distinct (shard process group, replica process group) pairs of these FSDPParamGroups.

    Either process group of a pair may be None.
    """
    return list(dict.fromkeys(tuple(process_groups_of(each)[::2]) for each in groups))


def _multi_rank_groups(meshes: list[tuple[Any, ...]]) -> list[Any]:
    """Returns the meshes' process groups that have more than one rank.

    Running a collective on each in turn reaches every rank that holds a part or a replica of the model.
    """
    return [group for mesh in meshes for group in mesh if group is not None and group.size() > 1]


def _is_compressed(group: Any) -> bool:
    return isinstance(group._reduce_scatter_comm, _ReplaceableReduceScatter)


def _has_own_reduce_scatter(group: Any) -> bool:
    return not type(group._reduce_scatter_comm).__module__.startswith("torch.")
