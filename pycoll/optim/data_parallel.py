"""The methods that DistributedOptimizer and ShardedOptimizer share, and the objects that both hold."""

from __future__ import annotations

import weakref
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import torch

from ..arguments import check_name, check_whole
from ..comm import Communicator
from ..environment.settings import on_divergence
from ..errors import Error
from ..messages.agreement import agreement
from ..torch_internals.dynamo import not_traced
from ..trace.journal import journal
from .broadcast import broadcast_tensors, note_first_broadcast, training_stats
from .buckets import Named
from .buckets.queue import BucketQueue
from .checks.bypass import BypassWatch
from .checks.checksums import Checksums
from .checks.divergence import OptionWatch
from .parameters import check_optimizer, warn_of_added
from .parameters.hooks import GradientHooks
from .parameters.parameter_set import ParameterSet
from .recovery import StepRecovery
from .wrapper import OptimizerWrapper

Result = TypeVar("Result")


class DataParallelOptimizer(OptimizerWrapper):
    """No gradient passes through this class: each subclass has its own hook, average and step."""

    def _take(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None,
        bucket_bytes: int,
        on_failure: str,
    ) -> dict[str, object]:
        """Checks and keeps the arguments that both kinds have. Returns what must be the same on all ranks."""
        who = type(self).__name__
        self._on_failure = check_name(who, "on_failure", on_failure, ("raise", "continue"))
        self.goes_on = on_failure == "continue"
        check_optimizer(optimizer, DataParallelOptimizer)
        self.optimizer = optimizer
        self._bucket_bytes = check_whole(who, "bucket_bytes", bucket_bytes, 1)
        self._parameters = ParameterSet(optimizer, named_parameters)
        return {
            "on_failure": on_failure,
            "bucket_bytes": bucket_bytes,
            "PYCOLL_REPLICA_CHECK": on_divergence(),
            "the optimizer": type(optimizer).__name__,
            **self._parameters.facts(self._parameters.named(is_strict=True)),
        }

    def __init__(self, comm: Communicator, on_members: Callable[[list[int]], object] | None) -> None:
        # Optimizer.__init__ is not called: groups, state and hooks live in the wrapped optimizer alone.
        who = type(self).__name__
        self._recovery = StepRecovery(comm.dup(), on_members, continues=self.goes_on)
        self._buckets: BucketQueue[Any] = BucketQueue(keeps=self.goes_on)
        self._hooks = GradientHooks(self)
        self._checksums = Checksums(who)
        self._options = OptionWatch(who, self._comm, self.optimizer, self._checksums)
        self._finalizer = weakref.finalize(self, _release, self._hooks, self._comm)
        self._finalizer.atexit = False  # communicators know by themselves what an exit asks of them
        self._adopt(self._parameters.add(self._parameters.named()))
        self._bypass = BypassWatch(who, [parameter for _, parameter in self._parameters.trained if comm.size > 1])
        self.broadcast_state()
        note_first_broadcast(self._comm)
        journal().systems.add(self)
        self._recovery.start()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.optimizer!r}, ranks={self._comm.size}, buckets={len(self._buckets)})"

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError(f"a {type(self).__name__} cannot be pickled or copied; save its state_dict()")

    @property
    def members(self) -> list[int]:
        """The member numbers of the ranks whose gradients contributed to the last average."""
        return self._recovery.members

    @not_traced
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clears gradients. Collective after a backward pass whose step was skipped: finishes pending operations."""
        if self._buckets.is_started:
            self._end_round()
        self.optimizer.zero_grad(set_to_none=set_to_none)
        self._buckets.is_averaged = False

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
        self._adopt(self._parameters.add(named))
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
        broadcast_tensors(self._comm, tensors, root)
        self._recovery.raise_pending_loss()

    @abstractmethod
    def broadcast_state(self, root: int = 0) -> None:
        """Broadcasts rank `root`'s state to all ranks. Collective."""

    @abstractmethod
    def synchronize(self) -> None:
        """Gives every rank the averaged gradients, to read or change before ``step()``. Collective."""

    def stats(self) -> dict[str, Any]:
        """This rank's statistics for the gradient communicator, including wire bytes since construction. See
        ``comm.stats``."""
        return training_stats(self._comm)

    def close(self) -> None:
        """Removes the hooks and closes the gradients' communicator; the wrapped optimizer stays usable. Dropping the
        last reference does the same."""
        if not self._finalizer.alive:
            return
        for bucket in self._buckets:
            for entry in bucket.entries:
                if entry.parameter.grad is entry.view:
                    entry.parameter.grad = entry.view.clone()  # the bucket's memory goes
        self._buckets.replace([])
        self._buckets.is_started = False
        self._bypass.close()
        self._finalizer()

    # GradScaler unscales by itself, as it could not tell a wrapped fused optimizer to.
    _step_supports_amp_scaling = False

    # What a subclass says.

    @abstractmethod
    def _adopt(self, trained: list[Named]) -> None:
        """Makes buckets and hooks for new parameters, which are the same on all ranks. Collective."""

    @abstractmethod
    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """A backward pass has added to the parameter's gradient."""

    @abstractmethod
    def _finish_buckets(self) -> None:
        """Starts the buckets that are left, and waits for all."""

    @abstractmethod
    def _regroup(self, comm: Communicator) -> None:
        """Moves all that belonged to the ranks there were to the survivors' communicator. Collective over them."""

    def _check_added(self) -> None:
        """Reports parameters that the script has added to the wrapped optimizer directly."""
        who, known = type(self).__name__, self._parameters.known
        warn_of_added(who, self._comm.rank, self.optimizer, known, "its gradient is not averaged")

    # Inside.

    @property
    def _comm(self) -> Communicator:
        return self._recovery.comm

    def _average(self) -> None:
        """Averages all gradients now and waits. Collective."""
        self._check_open()
        if not self._buckets.is_averaged:
            self._check_gradients()
            self._end_round()

    def _check_gradients(self) -> None:
        self._parameters.check_frozen(type(self).__name__)
        if self._hooks:
            self._check_added()
        for bucket in self._buckets:
            bucket.check_untouched()

    def _end_round(self) -> None:
        with torch.no_grad():
            self._finish_buckets()
        self._buckets.end_round()
        self._after_average()

    def _after_average(self) -> None:
        self._options.wait()
        self._recovery.end_average()

    def _run_round(self, average: Callable[[], object], undo: Callable[[], object]) -> None:
        """Runs the collectives of one round, again if a rank is lost. `average` calls _post_checks()."""
        rounds = self._options.rounds

        def restore(_: Error) -> None:
            undo()
            self._options.rounds = rounds

        self._repeat(average, restore)

    def _post_checks(self) -> None:
        """Follows a round's last launch, where all ranks have started the same collectives."""
        self._recovery.begin_average()
        self._options.count_round(self.own_options)

    def _repeat(self, work: Callable[[], Result], undo: Callable[[Error], object] | None = None) -> Result:
        """Does collective work; with "continue", until no rank is lost in it."""
        return self._recovery.run(work, undo, self._regroup)

    def _end_step(self) -> None:
        self._buckets.is_averaged = False
        self._bypass.end_step()
        if self._comm.size > 1 and not self.own_options:  # Ranks with their own options are meant to differ.
            self._checksums.advance(1, self._parameters.trained)

    def _use(self, comm: Communicator) -> None:
        self._recovery.comm = comm
        self._options.move(comm)

    def _move(self, comm: Communicator) -> None:
        if not self.goes_on:
            super().move(comm)  # which refuses
        self._recovery.move(comm)
        self._options.move(self._comm)
        self._options.rounds = 0
        self._checksums.reset()

    def _before_clipping(self) -> None:
        """Averages, unless the gradients are this rank's own: accumulated in no_sync(), or assigned by hand.

        A rank without any had no backward pass in this step, and must clip the averages as the others do.
        """
        buckets = self._buckets
        if (buckets.is_started or buckets.is_averaged) or (
            buckets.is_syncing and not any(each.is_sparse or each.any() for each in self._parameters.gradients())
        ):
            self.synchronize()

    def _before_unscaling(self) -> None:
        self.synchronize()

    def _check_open(self) -> None:
        if not self._finalizer.alive:
            raise Error(f"{type(self).__name__} was closed; step with the optimizer that it wrapped, or build another")

    @not_traced
    def _evaluate(self, closure: Callable[[], Any]) -> Any:
        """The closure's loss, averaged over ranks, with averaged gradients."""
        loss = closure()
        self._average()
        if loss is None:
            return None
        own = torch.as_tensor(loss, dtype=torch.float64).detach().reshape(1)
        mean = self._repeat(lambda: self._comm.allreduce(own.clone(), op="avg"))
        return mean[0].to(loss.dtype) if isinstance(loss, torch.Tensor) else float(mean[0])


def _release(hooks: GradientHooks, comm: Communicator) -> None:
    hooks.remove()
    comm.close()
