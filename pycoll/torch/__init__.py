"""pycoll as a backend of torch.distributed.

    import pycoll.torch  # not needed where pycoll is installed: torch finds the backend by an entry point
    dist.init_process_group("pycoll")

torch.distributed's functions, DistributedDataParallel, FSDP2 and DeviceMesh then work unchanged. See
docs/reference/torch.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from _pycoll_startup.torch import register

from ..base import lazy

with lazy.collector_paused():
    from . import functional  # noqa: F401  It registers kernels for torch's functional operators.
    from .group import ProcessGroup

    if TYPE_CHECKING or lazy.is_eager():
        from .ddp.compression_hook import HookState, compress_hook, state
        from .ddp.symmetric_hook import SharedBuckets, allreduce_hook
        from .fsdp import FSDPState, compress_fsdp

register()

_LAZY_EXPORTS = {
    "ddp.compression_hook": ("HookState", "compress_hook", "state"),
    "fsdp": ("FSDPState", "compress_fsdp"),
    "ddp.symmetric_hook": ("SharedBuckets", "allreduce_hook"),
}
__getattr__ = lazy.attributes(__name__, _LAZY_EXPORTS)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


__all__ = [
    "FSDPState",
    "HookState",
    "ProcessGroup",
    "SharedBuckets",
    "allreduce_hook",
    "compress_fsdp",
    "compress_hook",
    "register",
    "state",
]
