"""The part of a communicator that gradients need, which a process group of another backend can provide too."""

from collections.abc import Hashable, Sequence
from typing import Any, Protocol


class Channel(Protocol):
    """Implemented by Communicator, and by GroupChannel for backends such as NCCL."""

    @property
    def rank(self) -> int: ...

    @property
    def size(self) -> int: ...

    @property
    def transport(self) -> str:
        """It is "shm" if all ranks share memory."""

    @property
    def _node_of(self) -> Sequence[Hashable]:
        """Identifies each rank's machine."""

    def allreduce(self, x: Any, /, *args: Any, **kwargs: Any) -> Any:
        """See Communicator.allreduce()."""

    def _await_devices(self) -> None:
        """Waits until the collectives that are enqueued on CUDA devices are done."""
