"""pycoll as a backend of torch.distributed.

    import pycoll.torch  # not needed where pycoll is installed: torch finds the backend by an entry point
    dist.init_process_group("pycoll")

torch.distributed's functions, DistributedDataParallel, FSDP2 and DeviceMesh then work unchanged. See docs/torch.md.
"""

from __future__ import annotations

from _pycoll_torch import register

from ..deprecated import moved_modules_of
from . import functional  # noqa: F401  gives torch's operators what they ask of a group
from .compression_hook import HookState, compress_hook, state
from .fsdp import FSDPState, compress_fsdp
from .group import ProcessGroup
from .symmetric_hook import SharedBuckets, allreduce_hook

register()

__getattr__ = moved_modules_of(__name__)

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
