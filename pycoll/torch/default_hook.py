"""The communication hook that PYCOLL_DDP_CODEC gives to a script that knows nothing of pycoll."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from ..gradients.auto_codec import is_auto
from .compression_hook import HookState
from .group_mean import has_gpu_backend


class _ImposedState(HookState):
    _is_imposed = True


def default_hook(group: Any, codec: str) -> tuple[Callable[[Any], Any], bool]:
    """A function of a bucket, and whether it will say by itself what it does.

    The state is made with the first bucket, since that is collective, and a single rank may run a forward pass.
    """
    state = functools.cache(lambda: _ImposedState(codec, process_group=group, timeout=_timeout_of(group)))
    return lambda bucket: state()._start(bucket), is_auto(codec) and has_gpu_backend(group)


def _timeout_of(group: Any) -> float:
    """The script relies on it, for example while one rank evaluates and the others wait in a backward pass."""
    with suppress(AttributeError, RuntimeError):
        return float(group._get_backend(torch.device("cpu")).options._timeout.total_seconds())
    return float(dist.default_pg_timeout.total_seconds())
