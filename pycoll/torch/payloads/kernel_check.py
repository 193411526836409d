"""Checks whether all ranks of a model can encode on their GPUs."""

from collections.abc import Iterable

import numpy as np
import torch
import torch.distributed as dist

from ...base.device_arrays import BUILD_KERNELS
from ...comm.channel import Channel
from ..staging import can_reach


def why_no_kernels(device: torch.device, channels: Iterable[Channel]) -> str:
    """Returns why a rank lacks kernels and the remedy, or "". For a GPU, collective over each channel in turn."""
    if device.type != "cuda":
        return ""
    lacking = np.array([-1 if can_reach(torch.empty(0, device=device)) else dist.get_rank()])
    for channel in channels:
        lacking = channel.allreduce(lacking, "max")
    if lacking[0] < 0:
        return ""
    return f"rank {lacking[0]} has no CUDA kernels for its GPU; `{BUILD_KERNELS}` in pycoll's checkout builds them"
