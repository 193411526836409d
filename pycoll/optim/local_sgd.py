"""Local methods: ranks train alone for many steps, and agree on what came of it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Literal

import torch

from ..codec import Codec
from .buckets import Named
from .fragment import OuterOptimizer
from .local_optimizer import LocalOptimizer, Rounds

if TYPE_CHECKING:
    from ..comm import Communicator


class DiLoCo(LocalOptimizer):
    """Wraps a torch optimizer: each rank takes `sync_every` steps alone, then an outer optimizer takes the mean of how
    far they went for a gradient (Douillard et al., arXiv 2311.08105).

    ::

        optimizer = torch.optim.AdamW(model.parameters())
        optimizer = pycoll.DiLoCo(optimizer, model.named_parameters(), sync_every=50, codec=pycoll.Int4())
        ...  # train as ever
        optimizer.synchronize()  # now all ranks have the same model

    With `fragments` and `delay` it is Streaming DiLoCo (Douillard et al., arXiv 2501.18512): parts of the model are
    agreed on in turn, and each travels while the ranks go on. Inner optimizer state and buffers (running statistics)
    stay with their rank.

    Args:
        optimizer: the inner optimizer. Its parameters are real, and all on the CPU or on one CUDA device.
        named_parameters: ``model.named_parameters()``, for the names in messages.
        comm: the ranks, by default ``pycoll.init()``. Pseudo-gradients travel on a duplicate of it.
        sync_every: steps from one agreement on a parameter to the next.
        outer_optimizer: makes the outer optimizer of a list of parameters; the same on all ranks. By default SGD with a
            learning rate of 0.7 and Nesterov momentum of 0.9.
        codec: how pseudo-gradients are encoded, ``pycoll.Int4()`` for example; any but PowerSGD.
        feedback: error feedback; what a codec leaves out is added to the next pseudo-gradient.
        fragments: parts of the model, of about as many elements each, that take turns: sync_every / fragments steps
            apart.
        delay: steps between the start of a fragment's allreduce and its use; below `sync_every`. Only what the network
            does not manage in that time is waited for.
        alpha: part of its own parameters that a rank keeps when it takes the common ones, 0 to 1. By default 0 without
            a delay, so that ranks are the same to the bit after each agreement; else 0.5, as what was learnt during the
            delay is in the rank's own parameters only.
        on_failure: "continue": when ranks are lost, the others agree among themselves, and go on. What a lost rank
            learnt since the last agreement is gone with it.
        on_members: called after every such change with the numbers in the job of those that are left, in a thread.

    Raises:
        InvalidArgument: an argument is wrong; the sentence says which.
        MismatchError: ranks have different models or arguments, on every rank.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | None = None,
        *,
        sync_every: int = 100,
        outer_optimizer: OuterOptimizer | None = None,
        codec: Codec | str | None = None,
        feedback: bool = True,
        fragments: int = 1,
        delay: int = 0,
        alpha: float | None = None,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
    ) -> None:
        rounds = Rounds(sync_every, codec, feedback, fragments, delay, alpha)
        super().__init__(
            optimizer, named_parameters, comm, rounds, outer_optimizer or _nesterov, on_failure, on_members
        )


class LocalSGD(LocalOptimizer):
    """Wraps a torch optimizer: each rank takes `sync_every` steps alone, then parameters are averaged (Stich, arXiv
    1805.09767; with any optimizer, not SGD alone).

    It is DiLoCo whose outer optimizer goes all the way: arguments and methods are DiLoCo's.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | None = None,
        *,
        sync_every: int = 10,
        codec: Codec | str | None = None,
        feedback: bool = True,
        fragments: int = 1,
        delay: int = 0,
        alpha: float | None = None,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
    ) -> None:
        rounds = Rounds(sync_every, codec, feedback, fragments, delay, alpha)
        super().__init__(optimizer, named_parameters, comm, rounds, _all_the_way, on_failure, on_members)


def _nesterov(parameters: list[torch.nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


def _all_the_way(parameters: list[torch.nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=1.0)


__all__ = ["DiLoCo", "LocalSGD"]
