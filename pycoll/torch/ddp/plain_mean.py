"""The uncompressed gradient average that DDP computes without a hook.

Once a hook is registered, DDP no longer divides by the number of ranks, so the hook must.
"""

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist


class PlainMean:
    def __init__(self, group: Any) -> None:
        self.group = group
        #: Under join(divide_by_initial_world_size=False), this Work counts the ranks that still have inputs.
        self.active_ranks: Any = None
        self._has_divided = False

    def start(self, buffer: torch.Tensor) -> Any:
        """Starts to average a bucket in place, and returns the Work."""
        self._has_divided = True
        return dist.all_reduce(buffer.mul_(1 / self._divisor()), group=self.group, async_op=True)

    def rescaled(self, hook: Callable[[Any], Any], bucket: Any) -> Any:
        """Returns hook(bucket)'s future, rescaled to the mean over the ranks that DDP's join() counts as active.

        The hook must either call self.start(), whose result needs no rescaling, or divide by the group's full size.
        """
        self._has_divided = False
        future = hook(bucket)
        if self._has_divided or (factor := self.group.size() / self._divisor()) == 1:
            return future
        return future.then(lambda done: done.value().mul_(factor))

    def _divisor(self) -> int:
        if self.active_ranks is None:
            return int(self.group.size())
        self.active_ranks.wait()
        return int(self.active_ranks.result()[0].item())
