"""Kernels for the functional collectives whose own kernels in torch cannot call a process group written in Python.

C++ calls a group's Python methods through torch's pybind11 trampoline class, which lacks some methods. Calls of the
missing methods go to the group's C++ backend, and a pycoll group has none. Compiled graphs use two affected operators:
all_gather_into_tensor_out and batch_p2p_ops. They are reimplemented here for pycoll's groups; other groups use torch's
kernels.
"""

from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from ..runtime.torch_internals.dynamo import not_compiled
from ..runtime.torch_internals.modes import register_work
from .group import ProcessGroup

_operators = torch.ops._c10d_functional


def _as_pycoll_group(group: Any) -> ProcessGroup | None:
    """Returns the group, which is given by name or as an object, if it is pycoll's, and None otherwise."""
    found = c10d._resolve_process_group(group) if isinstance(group, str) else group
    return found if isinstance(found, ProcessGroup) else None


@not_compiled
def _all_gather_into_tensor_out(
    x: torch.Tensor, size: int, group: Any, *config: Any, out: torch.Tensor
) -> torch.Tensor:
    pycoll_group = _as_pycoll_group(group)
    if pycoll_group is None:
        return _call_default_kernel("all_gather_into_tensor_out", x, size, group, *config, out=out)
    register_work(out, pycoll_group.all_gather_single(out, x))
    return out


@not_compiled
def _batch_p2p_ops(
    names: list[str], peers: list[int], tags: list[int], tensors: list[torch.Tensor], group: str
) -> list[torch.Tensor]:
    if _as_pycoll_group(group) is None:
        return _call_default_kernel("batch_p2p_ops", names, peers, tags, tensors, group)
    return [
        getattr(_operators, name)(tensor, peer, tag, group)  # isend or irecv
        for name, peer, tag, tensor in zip(names, peers, tags, tensors, strict=True)
    ]


def _call_default_kernel(name: str, *args: Any, **kwargs: Any) -> Any:
    """Calls torch's own device-independent kernel of the operator."""
    return getattr(_operators, name).default._op_dk(torch._C.DispatchKey.CompositeExplicitAutograd, *args, **kwargs)


def _register() -> torch.library.Library:
    library = torch.library.Library("_c10d_functional", "IMPL")
    for kernel in (_all_gather_into_tensor_out, _batch_p2p_ops):
        name = kernel.__name__[1:]
        if hasattr(_operators, name):  # Some releases of torch lack it.
            for device in ("CPU", "CUDA"):
                library.impl(name, kernel, device)
    return library


_library = _register()  # The kernels stay registered as long as it lives.
