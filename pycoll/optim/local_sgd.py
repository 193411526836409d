"""Local methods: ranks take many local steps, and then average their parameter changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Literal

import torch

from ..codec import Codec
from ..comm import Communicator
from .buckets import Named
from .local.fragment import OuterOptimizer
from .local.optimizer import LocalOptimizer
from .local.rounds import Rounds

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

#: SparseLoCo's defaults.
DECAY, ORTHOGONAL_GAIN = 0.5, 4.0


class DiLoCo(LocalOptimizer):
    """Wraps a torch optimizer: each rank takes `sync_every` local steps, then an outer optimizer uses the mean
    parameter change as a pseudo-gradient (Douillard et al., arXiv 2311.08105).

    ::

        optimizer = torch.optim.AdamW(model.parameters())
        optimizer = pycoll.DiLoCo(optimizer, model.named_parameters(), sync_every=50, codec=pycoll.Int4())
        ...  # train as ever
        optimizer.synchronize()  # now all ranks have the same model

    With `fragments` and `delay` it is Streaming DiLoCo (Douillard et al., arXiv 2501.18512): parts of the model are
    synchronized in turn, each while training continues. Inner optimizer state stays local, and so do running
    statistics until :meth:`synchronize`.

    Args:
        optimizer: the inner optimizer. Its parameters are real-valued, and all on the CPU or on one CUDA device.
        named_parameters: ``model.named_parameters()``, for the names in messages.
        comm: a communicator or a DeviceMesh, by default ``pycoll.init()``. Pseudo-gradients are sent on a duplicate of
            it. Parameters of ``fully_shard`` are averaged over its ranks that hold the same shard
            (docs/systems/local-sgd.md).
        sync_every: steps between synchronizations of a parameter.
        outer_optimizer: creates the outer optimizer from a list of parameters; the same on all ranks. By default SGD
            with a learning rate of 0.7 and Nesterov momentum of 0.9.
        codec: how pseudo-gradients are encoded, ``pycoll.Int4()`` for example; any but PowerSGD.
        feedback: error feedback; the compression error is added to the next pseudo-gradient.
        fragments: the number of roughly equal parts of the model. They are synchronized in turn, sync_every / fragments
            steps apart.
        delay: steps between the start of a fragment's allreduce and its use; below `sync_every`. Ranks wait only if the
            transfer takes longer.
        alpha: the fraction of its local parameters that a rank keeps when it merges the global ones, 0 to 1. By default
            0 without a delay, so that ranks are bitwise identical after each synchronization; otherwise 0.5, because
            progress made during the delay exists only in the local parameters.
        on_failure: with "continue", when ranks are lost, the survivors synchronize and continue. A lost rank's progress
            since the last synchronization is gone.
        on_members: called after each membership change with the survivors' member numbers, in a thread.

    Raises:
        InvalidArgument: an argument is invalid; the message names it.
        MismatchError: ranks have different models or arguments. Raised on every rank.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | DeviceMesh | None = None,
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
    """Wraps a torch optimizer: each rank takes `sync_every` local steps, then parameters are averaged (Stich, arXiv
    1805.09767; with any optimizer, not only SGD).

    This is DiLoCo with an outer step that moves directly to the mean. See DiLoCo for arguments and methods.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | DeviceMesh | None = None,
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
        super().__init__(optimizer, named_parameters, comm, rounds, plain_sgd, on_failure, on_members)


class SparseLoCo(LocalOptimizer):
    """Wraps a torch optimizer, AdamW for example, and sends a few hundred times fewer bytes than averaging gradients.

    ::

        optimizer = pycoll.SparseLoCo(torch.optim.AdamW(model.parameters()), model.named_parameters())
        ...  # train as ever
        optimizer.synchronize()  # now all ranks have the same model

    Each rank takes `sync_every` local steps, and sends the largest parameter changes of each tile in 2 bits. The rest
    stays in a residual that fades, and that takes the place of DiLoCo's outer momentum (Sarfi et al., arXiv
    2508.15706). Unlike there, an orthogonalized copy is added to each matrix of the mean before the outer step. Keep
    the learning rate of your dense run, and pass ``sync_every=5`` to trade bytes for a lower loss. See DiLoCo for the
    other arguments, and for the methods.

    Args:
        outer_optimizer: by default SGD with a learning rate of 1 and no momentum.
        codec: ``"tiles:RATIO"``, or any other but PowerSGD. The steps of a ``pycoll.Warmup`` are rounds.
        decay: the fraction of the residual that is left after 16 steps (128 with SGD), or after a round if that is
            longer or `orthogonal_gain` is None; 0 to 1.
        orthogonal_gain: the outer step of a matrix is up to so many times as long as its mean, with Adam on four ranks.
            The gain is adapted to fewer or more ranks and to SGD. None: the mean stays as it is, which is for an inner
            optimizer such as Muon.
        alpha: by default a rank adds its own steps during the `delay` to the new global parameters, which takes one
            more copy of the fragments in flight.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | DeviceMesh | None = None,
        *,
        sync_every: int = 8,
        outer_optimizer: OuterOptimizer | None = None,
        codec: Codec | str | None = "tiles:0.06",
        feedback: bool = True,
        decay: float = DECAY,
        orthogonal_gain: float | None = ORTHOGONAL_GAIN,
        fragments: int = 1,
        delay: int = 0,
        alpha: float | None = None,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
    ) -> None:
        rounds = Rounds(sync_every, codec, feedback, fragments, delay, alpha, decay, orthogonal_gain, True)
        super().__init__(
            optimizer, named_parameters, comm, rounds, outer_optimizer or plain_sgd, on_failure, on_members
        )


def _nesterov(parameters: list[torch.nn.Parameter]) -> torch.optim.Optimizer:
    """Returns DiLoCo's default outer optimizer.

    With foreach, it steps in the pseudo-gradient's memory, and takes no further copy of the model.
    """
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True, foreach=True)


def plain_sgd(parameters: list[torch.nn.Parameter]) -> torch.optim.Optimizer:
    """Returns the outer optimizer that applies the pseudo-gradient as it is."""
    return torch.optim.SGD(parameters, lr=1.0)


__all__ = ["DiLoCo", "LocalSGD", "SparseLoCo"]
