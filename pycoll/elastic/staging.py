"""Host memory that tensors are copied to while the step waits."""

from collections.abc import Mapping

import torch


class Staging:
    """The memory is taken again by the next copy: new pages would cost more time than the copying."""

    def __init__(self) -> None:
        self._memory: dict[str, torch.Tensor] = {}

    @torch.no_grad()
    def copy(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Contiguous copies in host memory, which hold until the next call."""
        memory = {}
        for name, tensor in tensors.items():
            own = self._memory.get(name)
            if own is None or own.shape != tensor.shape or own.dtype != tensor.dtype:
                own = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=tensor.is_cuda)
            memory[name] = own.copy_(tensor, non_blocking=True)
        self._memory = memory
        for device in {tensor.device for tensor in tensors.values() if tensor.is_cuda}:
            torch.cuda.synchronize(device)
        return dict(memory)
