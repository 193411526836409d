"""The buffers of a parameter server's model, which a worker sends to the servers when it closes."""

from collections.abc import Mapping, Sequence

import torch

from ..comm import Communicator
from ..optim.shared_model import SharedModel


class Buffers(SharedModel):
    """The buffers of the model's modules, and the extra tensors in `given` that are treated as buffers.

    Each buffer is identified by a string key, which is the same on all ranks.
    """

    def __init__(self, given: Sequence[torch.Tensor]) -> None:
        super().__init__("ParameterServer", shares_statistics=True)
        self._extra_buffers = {str(i): tensor for i, tensor in enumerate(given)}
        self._versions_at_start: dict[str, int] = {}
        self._last_contents: dict[str, object] = {}
        self._last_changed_keys: set[str] = set()

    def start(self, comm: Communicator, served: Sequence[torch.Tensor], named: Sequence[torch.Tensor]) -> None:
        """Gives all ranks rank 0's buffers and frozen layers. Collective."""
        self.broadcast(comm, served, named)
        self._versions_at_start, self._last_contents = self._frozen_versions(), dict(self._at_start)

    def keeps_changing(self) -> str | None:
        """Returns the name of a buffer that training reads and keeps changing, or None. Call it periodically.

        The buffer must have changed in each of the last two intervals between calls, since a single change may be the
        loading of a checkpoint.
        """
        entries = {key: entry for key, entry in self._with_late_buffers().items() if entry.is_shared}
        seen, self._last_contents = self._last_contents, {key: self._contents(entry) for key, entry in entries.items()}
        before, self._last_changed_keys = (
            self._last_changed_keys,
            {key for key in entries if self._last_contents[key] != seen.get(key)},
        )
        return min(
            (entries[key].name for key in before & self._last_changed_keys if not entries[key].is_only_written),
            default=None,
        )

    def loaded(self) -> dict[str, torch.Tensor]:
        """Returns the frozen parameters that no server holds, and that the script has written to since the start."""
        keys = (key for key, version in self._frozen_versions().items() if version != self._versions_at_start.get(key))
        return {key: memory for key in keys if (memory := self._memory(self._entries[key])) is not None}

    def _frozen_versions(self) -> dict[str, int]:
        frozen = {key: each.tensor for key, each in self._entries.items() if not (each.is_buffer or each.trainable)}
        return {key: each._version for key, each in frozen.items() if each is not None and not each.is_inference()}

    def tensors(self) -> dict[str, torch.Tensor]:
        """Returns the buffers by key, without copying them."""
        found = {key: self._memory(entry) for key, entry in self._entries.items() if entry.is_shared}
        return self._extra_buffers | {key: memory for key, memory in found.items() if memory is not None}

    def assign(self, values: Mapping[str, torch.Tensor]) -> None:
        """Copies the results of another rank's tensors() and loaded() into this rank's model.

        A buffer may have another shape on that rank, or be unset on this one.
        """
        own, loaded = self.tensors(), self.loaded()
        for key, value in values.items():
            if key in self._extra_buffers:
                own[key].detach().copy_(value)
            elif (entry := self._entries.get(key)) and (module := entry.module()) is not None:
                if key in own and (own[key].dtype, own[key].shape) == (value.dtype, value.shape):
                    self._write(entry, value)
                elif entry.is_buffer:
                    setattr(module, entry.attribute, value.clone())
                elif key not in loaded:
                    self._write(entry, value)
