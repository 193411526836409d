"""Creates the process group when torch calls init_process_group() or new_group() with the pycoll backend.

The group serves all device types, or those that the user has assigned to pycoll: "cuda:nccl,cpu:pycoll".
"""

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from _pycoll_startup.plaintext import is_nccl
from _pycoll_startup.replace_backends import InPlaceOf

from ..base.threads import once
from ..comm.internal import node_of
from ..errors import InvalidArgument
from ..runtime.environment.settings import Settings
from ..runtime.torch_internals.all_reduce import add_fast_path
from ..runtime.torch_internals.dynamo import not_compiled, not_traced, on_methods
from ..runtime.torch_internals.frames import group_in_making, messages_in_batch, named_backends
from ..runtime.torch_internals.held_by_cpp import keep_work_of_join
from .forms import FORMS
from .gloo_ranks import GlooRanks
from .group import ProcessGroup, make_group
from .members import MemberLists, session_of, store_of
from .nccl_replacement import NcclReplacement
from .reconfigurable import ReconfigurableGroup
from .reduce_op import NAMES

_ORIGINAL_ALLREDUCE = ProcessGroup.allreduce
_ROUTED_METHODS = (*(name for form in FORMS for name in form.names), "_start_coalescing", "_end_coalescing")
_P2P_METHODS = ("send", "recv")


@once
def _patch_torch() -> None:
    add_fast_path(ProcessGroup, _ORIGINAL_ALLREDUCE, NAMES)
    keep_work_of_join()


def create(options: Any, backend_options: Any = None) -> ProcessGroup:
    """Creates a process group from torch's options. Collective over the group's ranks."""
    if not torch.cuda.device_count():  # Unlike is_available(), it leaves CUDA usable in forks of this process.
        dist.Backend.backend_capability["pycoll"] = ["cpu"]  # torch makes tensors on the last device of this list.
    _patch_torch()
    timeout = options.timeout.total_seconds()
    if getattr(options, "enable_reconfigure", False):
        if more := set(named_backends().values()) - {"pycoll"}:
            raise InvalidArgument(f"init_process_group: enable_reconfigure cannot be combined with {more.pop()}")
        return ReconfigurableGroup(options.store, options.group_rank, options.group_size, timeout, options.group_id)
    world, members = dist.group.WORLD, list(options.global_ranks_in_group)
    store, check_peers, session = options.store, None, ""
    if members:
        store = store_of(store, members)
        if isinstance(world, ProcessGroup):  # Another backend's has no session to tell old lists from new.
            check_peers = MemberLists(options.store, world.session, world.rank(), members).compare
            session = session_of(world.session, options.group_id, members)
    rank, size = options.group_rank, options.group_size
    replaces = backend_options.backend if isinstance(backend_options, InPlaceOf) else ""
    if replaces == "gloo" and not members:
        check_peers = GlooRanks(store, rank, size).refuse
    group = make_group(
        store, rank, size, timeout, options.group_id, members, check_peers, session=session, replaces=replaces
    )
    group.device_id = getattr(group_in_making(), "bound_device_id", None) or getattr(world, "device_id", None)
    if is_nccl(replaces):
        group = NcclReplacement(store, group)
        if rank == 0 and not members:
            group.report_fast_network()
        return group
    if rank == 0 and not (members or replaces) and any(node_of(group.communicator)):  # Gloo's users expect TCP.
        from ..runtime.environment.mpi_fallback import warn_of_slow_network  # Other ranks start without it.

        warn_of_slow_network(Settings.from_environment(timeout), group.communicator.transport)
    others = _create_other_groups(options, group.device_id)
    return RoutedGroup(store, group, others) if others else group


@on_methods(not_compiled)
class RoutedGroup(ProcessGroup):
    """A process group that forwards a call to another backend if the user has assigned the tensors' device to it.

    others: the other backends' groups, by device type.
    """

    def __init__(self, store: Any, group: ProcessGroup, others: Mapping[str, dist.ProcessGroup]) -> None:
        super().__init__(store, group.session, group.communicator, group.getGroupName())
        self.others, self.replaces, self.device_id = others, group.replaces, group.device_id
        self._is_coalescing = False  # The caller has opened a batch itself.
        self._messages_left_in_batch = 0  # So many messages of a batch_isend_irecv() are still to come.

    def _forward(self, other: Any, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Calls the method `name` of `other`, another backend's group. It batches a batch_isend_irecv()'s messages.

        Older torch releases batch sends and receives only in their own ProcessGroup class, and unbatched ones would
        deadlock in NCCL. So the first message of a batch_isend_irecv() opens a batch, and the last one closes it and
        returns the whole batch's Work. The earlier messages return None.
        """
        if name.endswith("_coalescing"):
            self._is_coalescing = name == "_start_coalescing"
        if name not in _P2P_METHODS or self._is_coalescing or not (count := messages_in_batch()):
            return getattr(other, name)(*args, **kwargs)
        device = args[0][0].device
        if not other._get_backend(device).supports_coalescing:
            return getattr(other, name)(*args, **kwargs)
        if not self._messages_left_in_batch:
            other._start_coalescing(device)
        remaining, self._messages_left_in_batch = (self._messages_left_in_batch or count) - 1, 0
        try:
            getattr(other, name)(*args, **kwargs)
            self._messages_left_in_batch = remaining
        finally:
            work = None if self._messages_left_in_batch else other._end_coalescing(device)
        return work

    def _get_backend(self, device: Any) -> Any:
        other = self.others.get(torch.device(device).type)
        return other._get_backend(device) if other else super()._get_backend(device)

    def get_backend(self, device: Any) -> Any:
        return self._get_backend(device) if torch.device(device).type in self.others else self

    def _kernel_of(self, name: str, arguments: list[Any]) -> Callable[..., Any]:
        other = self.others.get(_device_type_of(arguments))
        return getattr(other, name) if other else super()._kernel_of(name, arguments)

    def shutdown(self) -> None:
        for other in self.others.values():
            other.shutdown()
        super().shutdown()


def _make_routed_method(name: str) -> Callable[..., Any]:
    ours = getattr(ProcessGroup, name)

    @not_traced
    @wraps(ours)
    def call(self: RoutedGroup, *args: Any, **kwargs: Any) -> Any:
        other = self.others.get(_device_type_of((*args, *kwargs.values())))
        return self._forward(other, name, args, kwargs) if other else ours(self, *args, **kwargs)

    return call


for _name in _ROUTED_METHODS:
    setattr(RoutedGroup, _name, _make_routed_method(_name))


def _device_type_of(value: Any) -> str:
    """Returns the type of the first device among nested arguments, or "" if there is none."""
    if isinstance(value, torch.device):
        return value.type
    if isinstance(value, torch.Tensor):
        return value.device.type
    return next(filter(None, map(_device_type_of, value)), "") if isinstance(value, (list, tuple)) else ""


def _create_other_groups(options: Any, device_id: torch.device | None) -> dict[str, dist.ProcessGroup]:
    """Creates a group of the same ranks for each other backend that the user named, such as "cuda:nccl".

    Returns the groups by device type.
    """
    begun = group_in_making()
    others: dict[str, dist.ProcessGroup] = {device.type: begun for device in getattr(begun, "_device_types", ())}
    if others:  # torch has started the backends that were named first.
        begun._set_group_name(options.group_id)
    devices: dict[str, list[str]] = {}
    for device, name in named_backends().items():
        if name != "pycoll" and device not in others:
            devices.setdefault(name, []).append(device)
    for name, kinds in devices.items():
        group, _ = c10d._new_process_group_helper(
            options.group_size,
            options.group_rank,
            list(options.global_ranks_in_group),
            dist.Backend(",".join(f"{kind}:{name}" for kind in kinds)),
            options.store,
            group_name=f"{options.group_id}:{name}",
            timeout=options.timeout,
            device_id=device_id if device_id and device_id.type in kinds else None,
        )
        others |= dict.fromkeys(kinds, group)
    return others
