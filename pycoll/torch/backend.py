"""What torch calls for init_process_group() and new_group(): a group over pycoll.

It has tensors on all kinds of devices, or on those that the user gave it: "cuda:nccl,cpu:pycoll".
"""

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from _pycoll_startup.replace_gloo import IN_PLACE_OF_GLOO

from ..base.threads import once
from ..comm.internal import node_of
from ..errors import InvalidArgument
from ..runtime.environment.settings import Settings
from ..runtime.torch_internals.all_reduce import add_fast_path
from ..runtime.torch_internals.dynamo import not_compiled, not_traced, on_methods
from ..runtime.torch_internals.frames import messages_in_batch, named_backends
from ..runtime.torch_internals.held_by_cpp import keep_work_of_join
from .forms import FORMS
from .gloo_ranks import GlooRanks
from .group import ProcessGroup, make_group
from .members import Lists, session_of, store_of
from .reconfigurable import ReconfigurableGroup
from .reduce_op import NAMES

_ALLREDUCE = ProcessGroup.allreduce
_ROUTED = (*(name for form in FORMS for name in form.names), "_start_coalescing", "_end_coalescing")
_MESSAGES = ("send", "recv")


@once
def _patch_torch() -> None:
    add_fast_path(ProcessGroup, _ALLREDUCE, NAMES)
    keep_work_of_join()


def create(options: Any, backend_options: Any = None) -> ProcessGroup:
    """Collective over the group's ranks."""
    if not torch.cuda.device_count():  # unlike is_available(), it leaves CUDA usable in forks of this process
        dist.Backend.backend_capability["pycoll"] = ["cpu"]  # torch makes tensors on the last of them
    _patch_torch()
    timeout = options.timeout.total_seconds()
    if getattr(options, "enable_reconfigure", False):
        if more := set(named_backends().values()) - {"pycoll"}:
            raise InvalidArgument(f"init_process_group: enable_reconfigure cannot be combined with {more.pop()}")
        return ReconfigurableGroup(options.store, options.group_rank, options.group_size, timeout, options.group_id)
    world, members = dist.group.WORLD, list(options.global_ranks_in_group)
    store, look, session = options.store, None, ""
    if members:
        store = store_of(store, members)
        if isinstance(world, ProcessGroup):  # another backend's has no session, by which to tell old lists from new
            look = Lists(options.store, world.session, world.rank(), members).compare
            session = session_of(world.session, options.group_id, members)
    rank, size, replaces_gloo = options.group_rank, options.group_size, backend_options is IN_PLACE_OF_GLOO
    if replaces_gloo and not members:
        look = GlooRanks(store, rank, size).refuse
    group = make_group(
        store, rank, size, timeout, options.group_id, members, look, session=session, replaces_gloo=replaces_gloo
    )
    if rank == 0 and not (members or replaces_gloo) and any(node_of(group.communicator)):  # Gloo's users expect TCP.
        from ..runtime.environment.mpi_fallback import warn_of_slow_network  # Other ranks start without it.

        warn_of_slow_network(Settings.from_environment(timeout), group.communicator.transport)
    others = _others(options)
    return RoutedGroup(store, group, others) if others else group


@on_methods(not_compiled)
class RoutedGroup(ProcessGroup):
    """One that passes calls on to another backend where tensors are on a device that the user gave to that.

    others: by kind of device.
    """

    def __init__(self, store: Any, group: ProcessGroup, others: Mapping[str, dist.ProcessGroup]) -> None:
        super().__init__(store, group.session, group.communicator, group.getGroupName())
        self.others, self._backend_name = others, group._backend_name
        self._is_coalescing = False  # The caller has opened a batch itself.
        self._unposted = 0  # So many messages of a batch_isend_irecv() are still to come.

    def _pass_on(self, other: Any, name: str, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Older torch batches messages only in its own class of groups, and NCCL's single ones would deadlock.

        So the first message of a batch_isend_irecv() opens a batch, and the last one returns the Work of all.
        """
        if name.endswith("_coalescing"):
            self._is_coalescing = name == "_start_coalescing"
        if name not in _MESSAGES or self._is_coalescing or not (count := messages_in_batch()):
            return getattr(other, name)(*given, **named)
        device = given[0][0].device
        if not other._get_backend(device).supports_coalescing:
            return getattr(other, name)(*given, **named)
        if not self._unposted:
            other._start_coalescing(device)
        remaining, self._unposted = (self._unposted or count) - 1, 0
        try:
            getattr(other, name)(*given, **named)
            self._unposted = remaining
        finally:
            work = None if self._unposted else other._end_coalescing(device)
        return work

    def _get_backend(self, device: Any) -> Any:
        other = self.others.get(torch.device(device).type)
        return other._get_backend(device) if other else super()._get_backend(device)

    def get_backend(self, device: Any) -> Any:
        return self._get_backend(device) if torch.device(device).type in self.others else self

    def _kernel_of(self, name: str, arguments: list[Any]) -> Callable[..., Any]:
        other = self.others.get(_kind_of(arguments))
        return getattr(other, name) if other else super()._kernel_of(name, arguments)

    def shutdown(self) -> None:
        for other in self.others.values():
            other.shutdown()
        super().shutdown()


def _routed(name: str) -> Callable[..., Any]:
    ours = getattr(ProcessGroup, name)

    @not_traced
    @wraps(ours)
    def call(self: RoutedGroup, *given: Any, **named: Any) -> Any:
        other = self.others.get(_kind_of((*given, *named.values())))
        return self._pass_on(other, name, given, named) if other else ours(self, *given, **named)

    return call


for _name in _ROUTED:
    setattr(RoutedGroup, _name, _routed(_name))


def _kind_of(thing: Any) -> str:
    """Of the first device among arguments; "" where there is none."""
    if isinstance(thing, torch.device):
        return thing.type
    if isinstance(thing, torch.Tensor):
        return thing.device.type
    return next(filter(None, map(_kind_of, thing)), "") if isinstance(thing, (list, tuple)) else ""


def _others(options: Any) -> dict[str, dist.ProcessGroup]:
    """Groups of the same ranks over the backends that the user named beside pycoll."""
    devices: dict[str, list[str]] = {}
    for device, name in named_backends().items():
        if name != "pycoll":
            devices.setdefault(name, []).append(device)
    others: dict[str, dist.ProcessGroup] = {}
    for name, kinds in devices.items():
        group, _ = c10d._new_process_group_helper(
            options.group_size,
            options.group_rank,
            list(options.global_ranks_in_group),
            dist.Backend(",".join(f"{kind}:{name}" for kind in kinds)),
            options.store,
            group_name=f"{options.group_id}:{name}",
            timeout=options.timeout,
        )
        others |= dict.fromkeys(kinds, group)
    return others
