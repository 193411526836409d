"""Lets codec="auto" measure a process group of another backend, such as NCCL."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from ..codec.parse import named
from ..gradients.compression import Compression
from ..gradients.compressor import Compressor
from ..gradients.layout import FlatLayout
from .group_mean import GroupMean

_OPS = {"min": dist.ReduceOp.MIN, "max": dist.ReduceOp.MAX}


class GroupLink:
    """Has as much of a Communicator as AutoCodec.measure() uses. hosts: of each rank."""

    def __init__(self, group: Any, hosts: Sequence[str], device: torch.device) -> None:
        self._group, self._hosts, self._device = group, hosts, device
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
        self.transport = "shm" if len(set(hosts)) == 1 else str(dist.get_backend(group))
        self._mean: GroupMean | None = None
        self._made_for: object = None

    def allreduce(self, x: Any, op: str, *, codec: str | None = None, feedback: Any = None) -> Any:
        """Takes the least or the largest of NumPy's numbers, or averages a tensor in place as the hook would."""
        if isinstance(x, np.ndarray):
            numbers = torch.from_numpy(x).to(self._device)
            dist.all_reduce(numbers, _OPS[op], self._group)
            return numbers.cpu().numpy()
        if codec is None:
            dist.all_reduce(x.mul_(1 / self.size), group=self._group)
            return x
        if self._mean is None or self._made_for is not feedback:  # A first call takes longer.
            compressor = Compressor(Compression(named(codec)))
            view = compressor.store.view(FlatLayout.without_gaps([x]))
            self._mean, self._made_for = GroupMean(compressor, view, self._group, self._hosts), feedback
        self._mean.average([x], 0)
        return x

    def _await_devices(self) -> None:
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
