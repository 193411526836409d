"""Process groups on the real Gloo, which `pycoll run` and PYCOLL_CODEC would replace. A secure job refuses them."""

import os
from typing import Any

KEEP_GLOO = {"PYCOLL_REPLACE_GLOO": "0"}


def init_gloo(*arguments: Any, **named: Any) -> None:
    """init_process_group("gloo", ...). The process keeps Gloo from here on."""
    import torch.distributed as dist

    os.environ.update(KEEP_GLOO)
    dist.init_process_group("gloo", *arguments, **named)
    _checked(dist.group.WORLD)


def new_gloo_group() -> Any:
    """A group of all ranks. The process keeps Gloo from here on."""
    import torch.distributed as dist

    os.environ.update(KEEP_GLOO)
    return _checked(dist.new_group(backend="gloo"))


def is_on_gloo(group: Any) -> bool:
    import torch
    import torch.distributed as dist

    return type(group._get_backend(torch.device("cpu"))) is dist.ProcessGroupGloo


def _checked(group: Any) -> Any:
    if not is_on_gloo(group):
        raise RuntimeError(f"wanted a group on Gloo, got {group!r}")
    return group
