"""The process group that takes NCCL's place between machines."""

from datetime import timedelta
from typing import Any

import torch

from _pycoll_startup.plaintext import print_once
from _pycoll_startup.state import KEEP_NCCL

from ..comm.internal import link_speed
from ..runtime.environment.link_speed import FASTEST
from ..runtime.environment.mpi_network import fast_adapters
from ..runtime.torch_internals.dynamo import not_compiled, on_methods
from ..runtime.torch_internals.subgroups import split_off
from .group import ProcessGroup
from .loopback import Loopback
from .staging import only
from .work import Work, as_seconds


@on_methods(not_compiled)
class NcclReplacement(ProcessGroup):
    """A process group with what scripts expect of NCCL's.

    It has a bound device, splits, messages to the own rank, and a barrier that waits for the GPU.
    """

    supports_splitting = True

    def __init__(self, store: Any, group: ProcessGroup) -> None:
        super().__init__(store, group.session, group.communicator, group.getGroupName())
        self.replaces = group.replaces
        self.bound_device_id = self.device_id = group.device_id
        self._loopback = Loopback()

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Does nothing, since the ranks are connected already."""

    def send(self, tensors: Any = None, dst: Any = None, tag: int = 0, **named: Any) -> Work:
        if dst == self._comm.rank:
            return self._loopback.post(only("send", tensors), is_send=True)
        return super().send(tensors, dst, tag, **named)

    def recv(self, tensors: Any = None, src: Any = None, tag: int = 0, **named: Any) -> Work:
        if src == self._comm.rank:
            return self._loopback.post(only("recv", tensors), is_send=False)
        return super().recv(tensors, src, tag, **named)

    def barrier(self, opts: Any = None, timeout: Any = None) -> Work:
        named = getattr(opts, "device_ids", None)
        if (gpu := named[0] if named else _gpu_in_use(self.bound_device_id)) is not None:
            torch.cuda.current_stream(gpu).synchronize()
        return super().barrier(opts, timeout)

    def split_group(
        self,
        ranks: list[int],
        timeout: timedelta | float | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Any = None,
    ) -> Any:
        """Creates a subgroup as new_group() would, so that one within a machine gets NCCL. Collective over `ranks`."""
        name = self._name_of_split(ranks)
        if self._comm.rank not in ranks:
            return None
        part = split_off(self, ranks, name, as_seconds(timeout) if timeout else self._comm.timeout, opts, group_desc)
        part._set_group_name(group_name or name)
        return part

    def report_fast_network(self) -> None:
        """Prints the option that keeps NCCL, if the network may be faster than TLS."""
        adapters, speed = ", ".join(fast_adapters()), link_speed(self._comm)
        if adapters or (speed and speed.rate >= FASTEST):
            cost = f"leaves {adapters} unused" if adapters else "may be slower than this link"
            print_once(f"NCCL is replaced by TLS, which {cost}; on a network that you trust, keep it with {KEEP_NCCL}")


def _gpu_in_use(bound: torch.device | None) -> int | None:
    """Returns the bound GPU, or else the current one. None if this process has no CUDA context there."""
    if not torch.cuda.is_initialized():
        return None
    gpu = bound.index if bound and bound.type == "cuda" else torch.cuda.current_device()
    return gpu if torch._C._cuda_hasPrimaryContext(gpu) else None
