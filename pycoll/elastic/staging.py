"""Host buffers into which the training state is copied, so that training goes on while the copy is written or sent."""

from collections.abc import Mapping

import torch


class Staging:
    """Host buffers for copies of tensors. They are reused, since faulting in new pages takes longer than the copy."""

    def __init__(self) -> None:
        self._memory: dict[str, torch.Tensor] = {}

    @torch.no_grad()
    def copy(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Returns contiguous copies in host memory, which stay valid until the next call."""
        memory = {}
        for name, tensor in tensors.items():
            buffer = self._memory.get(name)
            if buffer is None or buffer.shape != tensor.shape or buffer.dtype != tensor.dtype:
                buffer = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=tensor.is_cuda)
            memory[name] = buffer.copy_(tensor, non_blocking=True)
        self._memory = memory
        for device in {tensor.device for tensor in tensors.values() if tensor.is_cuda}:
            torch.cuda.synchronize(device)
        return dict(memory)
