"""The buffers of a parameter server's model, which a worker hands over when it closes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from ..optim.shared_model import SharedModel


class Buffers(SharedModel):
    """Those of the model's modules, and the tensors that the program has `given`. Keys are the same on all ranks."""

    def __init__(self, given: Sequence[torch.Tensor]) -> None:
        super().__init__("ParameterServer")
        self._given = {str(i): tensor for i, tensor in enumerate(given)}

    def tensors(self) -> dict[str, torch.Tensor]:
        """They are no copies."""
        found = {key: self._memory(entry) for key, entry in self._entries.items() if entry.is_shared}
        return self._given | {key: memory for key, memory in found.items() if memory is not None}

    def assign(self, values: Mapping[str, torch.Tensor]) -> None:
        """Takes another rank's tensors(). Training may have given a buffer another shape there, or its first value."""
        own = self.tensors()
        for key, value in values.items():
            if key in self._given:
                own[key].detach().copy_(value)
            elif (entry := self._entries.get(key)) and (module := entry.module()) is not None:
                if key in own and (own[key].dtype, own[key].shape) == (value.dtype, value.shape):
                    self._write(entry, value)
                else:
                    setattr(module, entry.attribute, value.clone())
