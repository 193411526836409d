"""torch's functional operators that ask a process group for what one in Python cannot give.

C++ finds a group's methods in Python by torch's trampoline, which lacks some: these end at the group's C++ backend, and
there is none. Two operators, both from compiled graphs, get there. For groups over pycoll they are made here of what
the trampoline has; groups of other backends go their own way.
"""

from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from ..runtime.torch_internals.dynamo import not_compiled
from ..runtime.torch_internals.modes import register_work
from .group import ProcessGroup

_operators = torch.ops._c10d_functional


def _over_pycoll(group: Any) -> ProcessGroup | None:
    """The group, which operators know by its name or as it is, if it is one of ours."""
    found = c10d._resolve_process_group(group) if isinstance(group, str) else group
    return found if isinstance(found, ProcessGroup) else None


@not_compiled
def _all_gather_into_tensor_out(
    x: torch.Tensor, size: int, group: Any, *config: Any, out: torch.Tensor
) -> torch.Tensor:
    ours = _over_pycoll(group)
    if ours is None:
        return _by_torch("all_gather_into_tensor_out", x, size, group, *config, out=out)
    register_work(out, ours.all_gather_single(out, x))
    return out


@not_compiled
def _batch_p2p_ops(
    names: list[str], peers: list[int], tags: list[int], tensors: list[torch.Tensor], group: str
) -> list[torch.Tensor]:
    if _over_pycoll(group) is None:
        return _by_torch("batch_p2p_ops", names, peers, tags, tensors, group)
    return [
        getattr(_operators, name)(tensor, peer, tag, group)  # isend or irecv
        for name, peer, tag, tensor in zip(names, peers, tags, tensors, strict=True)
    ]


def _by_torch(name: str, *given: Any, **named: Any) -> Any:
    """The kernel that torch has for every device."""
    return getattr(_operators, name).default._op_dk(torch._C.DispatchKey.CompositeExplicitAutograd, *given, **named)


def _register() -> torch.library.Library:
    library = torch.library.Library("_c10d_functional", "IMPL")
    for kernel in (_all_gather_into_tensor_out, _batch_p2p_ops):
        name = kernel.__name__[1:]
        if hasattr(_operators, name):  # not in every release of torch
            for device in ("CPU", "CUDA"):
                library.impl(name, kernel, device)
    return library


_library = _register()  # as long as it lives, the kernels are there
