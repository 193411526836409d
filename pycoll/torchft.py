"""A pycoll process group for torchft, whose Manager recreates process groups when replicas join or leave.

manager = torchft.Manager(pg=pycoll.torchft.ProcessGroupPycoll(), ...)
"""

from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torchft.process_group import ProcessGroupWrapper

from .torch.group import ProcessGroup, make_group

__all__ = ["ProcessGroupPycoll"]


class ProcessGroupPycoll(ProcessGroupWrapper):
    """A pycoll process group that torchft configures.

    The other replicas detect a lost one within milliseconds: their operations raise PeerFailed, and errored() returns
    an error until the next configure().

    Args:
        timeout: limits the rendezvous, and every operation.
    """

    def __init__(self, timeout: timedelta = timedelta(seconds=60)) -> None:
        super().__init__(timeout)
        self._pg: ProcessGroup | None = None

    def getBackendName(self) -> str:
        return "torchft-pycoll"

    def set_timeout(self, timeout: timedelta) -> None:
        """Sets the timeout of later operations."""
        super().set_timeout(timeout)
        if self._pg is not None:
            self._pg.set_timeout(timeout)

    def errored(self) -> Exception | None:
        """Returns an error if the group can no longer be used, else None."""
        if self._pg is None or not self._pg.communicator.failed:
            return None
        return RuntimeError("pycoll: the group has lost a rank, and was aborted")

    def shutdown(self) -> None:
        """Leaves the group. The other ranks' operations then raise PeerFailed."""
        if self._pg is not None:
            self._pg.shutdown()
        super().shutdown()

    def _create_pg(self, store: Any, rank: int, world_size: int) -> ProcessGroup:
        return make_group(store, rank, world_size, self._timeout.total_seconds(), "torchft")

    def _opts_hook(self, opts: Any) -> Any:
        """Wraps a bare ReduceOp, which torchft may pass instead of options, in AllreduceOptions."""
        if not isinstance(opts, (dist.ReduceOp, dist.ReduceOp.RedOpType)):
            return opts
        options = dist.AllreduceOptions()
        options.reduceOp = opts
        return options
