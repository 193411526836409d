"""Reads small GPU tensors late, so that the host keeps its lead over the device."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch


class HostCopy:
    """A copy of a tensor on its way to the host, in the order of the current stream. A CPU tensor is not copied."""

    def __init__(self, tensor: torch.Tensor) -> None:
        import torch

        self._values = tensor.to("cpu", non_blocking=tensor.is_cuda)
        self._arrival = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    def get(self) -> torch.Tensor:
        """Returns the copy. Waits only if the stream has not come to it yet, and never for later work."""
        if self._arrival is not None and not self._arrival.query():
            self._arrival.synchronize()
        self._arrival = None
        return self._values
