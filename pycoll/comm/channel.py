"""The communicator interface that gradient averaging needs. Process groups of other backends can implement it too."""

from collections.abc import Hashable, Sequence
from typing import Any, Protocol


class Channel(Protocol):
    """The interface for reducing gradients. Communicator implements it, and GroupChannel does for NCCL and others."""

    @property
    def rank(self) -> int: ...

    @property
    def size(self) -> int: ...

    @property
    def transport(self) -> str:
        """The name of the transport, which is "shm" if all ranks share memory."""

    @property
    def _node_of(self) -> Sequence[Hashable]:
        """For each rank, a value that identifies its machine."""

    def allreduce(self, x: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Reduces `x` over all ranks, as Communicator.allreduce() does."""

    def _await_devices(self) -> None:
        """Waits until the collectives that are enqueued on CUDA devices are done."""
