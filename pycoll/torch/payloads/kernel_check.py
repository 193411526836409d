"""Checks whether all ranks of a model have pycoll's CUDA kernels, which they need to encode gradients on their GPUs."""

from collections.abc import Iterable

import numpy as np
import torch
import torch.distributed as dist

from ...base.device_arrays import BUILD_KERNELS
from ...comm.channel import Channel
from ..staging import can_reach


def why_no_kernels(device: torch.device, channels: Iterable[Channel]) -> str:
    """Returns a message that names a rank without pycoll's CUDA kernels and the remedy, or "" if no rank lacks them.

    For a CUDA device, it is collective over each channel in turn. For any other device it returns "" at once.
    """
    if device.type != "cuda":
        return ""
    lacking = np.array([-1 if can_reach(torch.empty(0, device=device)) else dist.get_rank()])
    for channel in channels:
        lacking = channel.allreduce(lacking, "max")
    if lacking[0] < 0:
        return ""
    return f"rank {lacking[0]} has no CUDA kernels for its GPU; `{BUILD_KERNELS}` in pycoll's checkout builds them"
