"""torchft's Streaming DiLoCo, as a peer that averages during later steps.

torchft has no build for this Python, but its DiLoCo is pure Python. Plain Gloo stands in for its compiled manager,
which also spares it the manager's two round trips in each synchronization.
"""

import itertools
import sys
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import torch
import torch.distributed as dist

TORCHFT = Path(sys.prefix) / "torchft"  # The Makefile installs it there.
OUTER = {"lr": 0.7, "momentum": 0.9, "nesterov": True}  # These and the two fragments are from torchft's example.


class GlooManager:
    """What DiLoCo uses of torchft's Manager, for a job without failures."""

    _use_async_quorum = False

    def __init__(self) -> None:
        self._group, self._step = dist.new_group(), 0

    def allreduce(self, tensor: torch.Tensor, *, should_quantize: bool) -> Any:
        assert not should_quantize, "torchft quantizes only on GPUs"
        return dist.all_reduce(tensor.div_(dist.get_world_size()), group=self._group, async_op=True)

    def should_commit(self) -> bool:
        self._step += 1
        return True

    def current_step(self) -> int:
        return self._step

    def _do_nothing(self, *arguments: Any) -> None:
        pass

    start_quorum = register_state_dict_fn = allow_state_dict_read = disallow_state_dict_read = _do_nothing


def streaming_diloco(net: torch.nn.Module, optimizer: torch.optim.Optimizer, sync_every: int) -> Any:
    """Returns the context in which the optimizer's steps synchronize, with the longest delay that torchft allows."""
    sys.path.append(str(TORCHFT))
    sys.modules["torchft._torchft"] = sys.modules["torchft.otel"] = MagicMock()
    from torchft.local_sgd import DiLoCo

    parameters = list(net.parameters())
    ends = list(itertools.accumulate(each.numel() for each in parameters))
    middle = min(range(1, len(ends)), key=lambda i: abs(2 * ends[i - 1] - ends[-1]))
    fragments = [torch.nn.ParameterList(half) for half in (parameters[:middle], parameters[middle:])]
    outer = [torch.optim.SGD(fragment.parameters(), **OUTER) for fragment in fragments]
    delay = sync_every // len(fragments) - 1
    return DiLoCo(GlooManager(), fragments, optimizer, outer, sync_every, pin_memory=False, fragment_sync_delay=delay)
