"""The methods that DistributedOptimizer and ShardedOptimizer share, and the objects that both hold."""

import weakref
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from ..base.arguments import check_name, check_whole
from ..comm import Communicator
from ..comm.internal import await_devices
from ..runtime.environment.settings import on_divergence
from ..runtime.messages.agreement import agreement
from ..runtime.monitor.journal import journal
from ..training.gradients.auto.contents import contents_of
from ..training.gradients.auto.link_probe import Workload
from ..training.gradients.reducer import Reducer
from .broadcast import broadcast_model, note_first_broadcast, training_stats
from .buckets import Named
from .buckets.queue import BucketQueue
from .group import Group
from .parameters import check_optimizer
from .parameters.hooks import GradientHooks, patch_torch
from .parameters.parameter_set import ParameterSet
from .recovery import StepRecovery
from .wrapper import OptimizerWrapper


class DataParallelOptimizer(OptimizerWrapper):
    """The base class of optimizers that average gradients. Subclasses implement the hook, the average and step()."""

    def _take_arguments(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None,
        bucket_bytes: int,
        on_failure: str,
    ) -> dict[str, object]:
        """Checks and stores the arguments common to all subclasses. Returns the settings that all ranks must share."""
        caller = type(self).__name__
        check_name(caller, "on_failure", on_failure, ("raise", "continue"))
        self.goes_on = on_failure == "continue"
        check_optimizer(optimizer, DataParallelOptimizer)
        self.optimizer = optimizer
        patch_torch()
        self._bucket_bytes = check_whole(caller, "bucket_bytes", bucket_bytes, 1)
        self._parameters = ParameterSet(optimizer, named_parameters)
        return {
            "on_failure": on_failure,
            "bucket_bytes": bucket_bytes,
            "PYCOLL_REPLICA_CHECK": on_divergence(),
            "the optimizer": type(optimizer).__name__,
            **self._parameters.facts(self._parameters.named(is_strict=True)),
        }

    def __init__(self, comm: Communicator, reducer: Reducer, on_members: Callable[[list[int]], object] | None) -> None:
        # Optimizer.__init__ is not called: groups, state and hooks live in the wrapped optimizer alone.
        recovery = StepRecovery(on_members) if self.goes_on else None
        self._group = Group(self, comm.dup(), self._parameters.named(), recovery, self._regroup)
        self._reducer = reducer
        reducer.connect(self._comm)
        if reducer.auto:
            reducer.auto.optimizers = weakref.WeakSet([self.optimizer])
        self._buckets: BucketQueue[Any] = BucketQueue(reducer, keeps=self.goes_on)
        self._hooks = GradientHooks(self, type(self)._on_gradient)
        self._finalizer = weakref.finalize(self, _release, self._hooks, self._comm)
        self._finalizer.atexit = False  # Communicators clean up at exit by themselves.

    def _start(self) -> None:
        """Ends a subclass's construction: all ranks take rank 0's parameters and state. Collective."""
        self._add_trained(self._parameters.add(self._parameters.named()))
        self.broadcast_state()
        if self._comm.size == 1 and self.goes_on:  # It must know its buffers when it meets other ranks.
            self._broadcast_model(0)
        note_first_broadcast(self._comm)
        journal().systems.add(self)
        if self._group.recovery:
            self._group.recovery.start(self._comm)

    def _choose_first(self, describe: Callable[[Workload], Workload]) -> None:
        """Lets codec="auto" choose before the first step, so that a slow link is compressed at once. Collective.

        describe: adds what is specific to this optimizer to the Workload that the choice is based on.
        """
        reducer = self._reducer
        if reducer.auto and (compression := reducer.compression):
            contents = [
                contents_of(compression, [entry.parameter for entry in bucket.entries]) for bucket in self._buckets
            ]
            self._group.repeat(lambda: reducer.choose_first(contents, describe))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.optimizer!r}, ranks={self._comm.size}, buckets={len(self._buckets)})"

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError(f"a {type(self).__name__} cannot be pickled or copied; save its state_dict()")

    @property
    def members(self) -> list[int]:
        """The member numbers of the ranks whose gradients contributed to the last average."""
        recovery = self._group.recovery
        return (recovery.averaged_over if recovery else []) or self._comm.members

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds parameters, as the wrapped optimizer does. Collective: they are compared and broadcast from rank 0."""
        if self._buckets.is_started:
            self._average()
        known = len(self.param_groups)
        try:
            with agreement(self._comm, type(self).__name__) as facts:
                self.optimizer.add_param_group(param_group)
                named = self._parameters.named()[-len(self.param_groups[-1]["params"]) :]
                facts.update(self._parameters.facts(named))
        except Exception:
            del self.param_groups[known:]
            raise
        self._add_trained(self._parameters.add(named))
        self.broadcast_state()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulates gradients locally inside the context. They are averaged with the next backward pass outside it,
        or in ``step()``. Use it for micro-batches, and for models that reach a parameter in several passes."""
        before, self._buckets.is_syncing = self._buckets.is_syncing, False
        try:
            yield
        finally:
            self._buckets.is_syncing = before

    def broadcast(self, tensors: Iterable[torch.Tensor], root: int = 0) -> None:
        """Overwrites tensors with rank `root`'s, for example ``model.buffers()``. Collective."""
        broadcast_model(self._comm, tensors, root)
        self._raise_pending_loss()

    @abstractmethod
    def broadcast_state(self, root: int = 0) -> None:
        """Broadcasts rank `root`'s state to all ranks. Collective."""

    @abstractmethod
    def synchronize(self) -> None:
        """Gives every rank the averaged gradients, to read or change before ``step()``. Collective."""

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`."""
        if not self.goes_on:
            super().move(comm)  # It raises InvalidArgument.
        self._group.move(comm)

    def stats(self) -> dict[str, Any]:
        """Returns this rank's statistics for the gradient communicator, including wire bytes since construction.

        See ``comm.stats``.
        """
        return training_stats(self._comm)

    def close(self) -> None:
        """Removes the hooks and closes the gradients' communicator; the wrapped optimizer stays usable. Dropping the
        last reference does the same."""
        if not self._finalizer.alive:
            return
        for bucket in self._buckets:
            for entry in bucket.entries:
                if entry.parameter.grad is entry.view:
                    entry.parameter.grad = entry.view.clone()  # The bucket's memory is freed.
        self._buckets.replace([])
        self._buckets.is_started = False
        self._group.close()
        self._finalizer()

    # GradScaler unscales by itself, as it could not tell a wrapped fused optimizer to.
    _step_supports_amp_scaling = False

    # What subclasses implement.

    @abstractmethod
    def _add_trained(self, trained: list[Named]) -> None:
        """Makes buckets and hooks for new parameters, which are the same on all ranks. Collective."""

    @abstractmethod
    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Handles a gradient that a backward pass has just accumulated into the parameter."""

    @abstractmethod
    def _average(self) -> None:
        """Averages the gradients of a round that has started, and waits. Collective."""

    @abstractmethod
    def _is_synchronized(self) -> bool:
        """Whether the parameters' gradients are those that the step will use."""

    @abstractmethod
    def _regroup(self, comm: Communicator) -> None:
        """Moves the optimizer's buckets and state to the survivors' communicator. Collective over the survivors."""

    # Helpers.

    @property
    def _comm(self) -> Communicator:
        return self._group.comm

    def _broadcast_model(self, root: int) -> None:
        """Overwrites parameters and buffers with rank `root`'s. Collective."""
        given = self._parameters.to_broadcast()
        self.broadcast(given, root)
        self._group.model.broadcast(self._comm, [parameter for _, parameter in self._parameters.trained], given, root)

    def _raise_pending_loss(self) -> None:
        """Waits for the GPU's collectives, and raises if a rank was lost in them. Only with on_failure="continue".

        Call it after work that recovery does not repeat. Otherwise the next step would recover from the loss, and use
        that work's incomplete result.
        """
        if self.goes_on:
            await_devices(self._comm)

    def _barrier(self) -> None:
        self._group.repeat(lambda: self._comm.barrier())

    def _before_clipping(self, parameters: list[torch.Tensor]) -> None:
        self.synchronize()

    def _before_unscaling(self) -> None:
        self.synchronize()


def is_averaging(optimizer: object) -> bool:
    """Returns whether this is a DataParallelOptimizer whose collectives for the next step have started."""
    return isinstance(optimizer, DataParallelOptimizer) and optimizer._buckets.is_started


def _release(hooks: GradientHooks, comm: Communicator) -> None:
    hooks.remove()
    comm.close()
