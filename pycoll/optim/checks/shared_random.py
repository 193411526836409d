"""Keeps replicas equal under an optimizer that draws random numbers.

The global generators are only read, because other threads draw from them too. If a step may have drawn random numbers,
the ranks compare their results, and take rank 0's if they differ.

A step that draws nothing costs a 4-byte all-reduce in the background, and with on_failure="continue" two barriers. A
comparison waits for a GPU. Steps with a closure, and optimizers with `own_options`, are not compared.
"""

import pickle
import random
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_flatten

from ..._core import block_digest
from ...base.device_arrays import lacks_storage
from ...base.logger import log
from ...comm import Communicator
from ...runtime.messages.agreement import all_equal, extremes_of
from ..buckets import Named


class SharedRandom:
    """Compares the ranks' results after a step in which the optimizer may have drawn random numbers."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._has_diverged = False
        self.before: bytes | None = None  # It holds the generators' states if end_step() is to follow.

    @staticmethod
    def is_needed(optimizer: torch.optim.Optimizer) -> bool:
        """Returns whether the optimizer may draw random numbers, which torch's own optimizers never do."""
        return not type(optimizer).step.__module__.startswith("torch.optim.")

    def begin_step(self, *, is_compared: bool) -> None:
        """Records the random generators' states before the wrapped optimizer's step.

        is_compared: the ranks' results are to be compared after this step. If False, nothing is recorded.
        """
        self.before = self._generator_states() if is_compared else None

    def _generator_states(self) -> bytes:
        """Returns the states of the generators that the optimizer may draw from."""
        devices = {p.device.index for group in self._optimizer.param_groups for p in group["params"][:1] if p.is_cuda}
        cuda = [each for i, each in enumerate(torch.cuda.default_generators) if i in devices]
        states = [each.get_state().numpy().tobytes() for each in (torch.default_generator, *cuda)]
        return pickle.dumps((states, np.random.get_state(legacy=False), hash(random.getstate())))

    def end_step(self, comm: Communicator, trained: Sequence[Named]) -> None:
        """Broadcasts rank 0's weights and state if the step drew random numbers and the ranks differ. Collective."""
        # An optimizer may use what it has drawn in later steps too, so after a divergence every step is compared.
        may_differ = self._has_diverged or self.before != self._generator_states()
        work = comm.allreduce(on_all := np.array([may_differ], np.int32), "min", wait=False)
        if not may_differ:
            return  # An optimizer draws on all ranks or on none, so this rank knows the answer.
        work.wait()
        if not on_all[0]:
            return
        state = self._optimizer.state
        leaves, _ = tree_flatten([(parameter, state.get(parameter, {})) for _, parameter in trained])
        if all_equal(comm.allreduce(extremes_of([_digest(leaf) for leaf in leaves]), "max")):
            return
        # A copy arrives whole or not at all. load_state_dict() would cast the state to the parameter's type.
        for _, parameter in trained:
            with torch.cuda.device_of(parameter):
                weights, root_state = comm.broadcast_object((parameter.detach().clone(), state.get(parameter)), 0)
            if comm.rank != 0:
                parameter.detach().copy_(weights)
                state.update({} if root_state is None else {parameter: root_state})
        if comm.rank == 0 and not self._has_diverged:
            log.warning(
                "DistributedOptimizer: the replicas differ after a step that drew random numbers, so rank 0 broadcasts "
                "its weights and optimizer state after each such step (see docs/reference/optimizers.md#random-numbers)"
            )
        self._has_diverged = True


def _digest(leaf: Any) -> object:
    """Returns a digest of a tensor's bytes, a number unchanged, or None for anything else.

    Unlike the checksum of the periodic replica check, it detects permutations, and rounding errors that cancel.
    """
    if not isinstance(leaf, torch.Tensor) or lacks_storage(leaf):
        return leaf if isinstance(leaf, (int, float)) else None
    data = leaf.detach().resolve_conj().contiguous().as_strided([leaf.numel()], [1]).view(torch.uint8)
    if data.is_cuda:
        return torch.stack([part.cumsum(0).sum() for part in data.split(1 << 24)]).tolist()
    return block_digest(data.numpy())
