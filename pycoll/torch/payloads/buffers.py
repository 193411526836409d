"""Reusable send and receive buffers for the compressed all-reduce of a slice of a gradient bucket.

torch records NCCL's stream on every buffer of a message, and its allocator does not hand such memory out again until
the GPU has caught up. The host runs far ahead of the GPU, so temporary buffers would add up to the size of the model.
The buffers here are reused at once instead. That is safe as long as one stream uses them and waits for each transfer.
"""

from collections.abc import Hashable, Iterator
from contextlib import contextmanager

import torch


class Buffers:
    """A set of reusable buffers, one for each `purpose` key. Each grows to the largest size requested."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._memory: dict[Hashable, torch.Tensor] = {}

    def take(self, purpose: Hashable, count: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
        """Returns uninitialized memory, which is valid until the next request for the same purpose."""
        nbytes = count * dtype.itemsize
        if purpose not in self._memory or len(self._memory[purpose]) < nbytes:
            self._memory.pop(purpose, None)  # The allocator may then reuse it.
            self._memory[purpose] = torch.empty(nbytes, dtype=torch.uint8, device=self._device)
        memory = self._memory[purpose][:nbytes]
        return memory if dtype == torch.uint8 else memory.view(dtype)


class BufferPool:
    """A pool of Buffers objects. Each bucket slice in flight borrows one, and the pool grows on demand."""

    def __init__(self) -> None:
        self._free: dict[torch.device, list[Buffers]] = {}
        self._shared: dict[torch.device, Buffers] = {}

    def shared(self, device: torch.device) -> Buffers:
        """Returns the scratch Buffers that all slices share, for transfers that end before another slice runs."""
        return self._shared.setdefault(device, Buffers(device))

    @contextmanager
    def borrow(self, device: torch.device) -> Iterator[Buffers]:
        """Lends a Buffers object. After an error it is not reused, since a transfer may still write to it."""
        free = self._free.setdefault(device, [])
        buffers = free.pop() if free else Buffers(device)
        yield buffers
        free.append(buffers)

    def clear(self) -> None:
        self._free, self._shared = {}, {}
