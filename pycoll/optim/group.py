"""The ranks of a data-parallel optimizer: their communicator, and the checks that they train one model."""

import weakref
from collections.abc import Callable
from itertools import chain
from typing import Any

import torch

from ..comm import Communicator
from ..comm.world import warn_if_alone
from ..errors import Error
from ..runtime.membership.lineage import lineage_of
from ..training.state.checksums import Checksums, equalize
from .buckets import Named
from .checks.bypass import BypassWatch
from .checks.divergence import OptionWatch
from .recovery import StepRecovery
from .shared_model import SharedModel
from .wrapper import OptimizerWrapper


class Group:
    """Runs an optimizer's collectives on `comm`, which is replaced when ranks are lost or join.

    A round is one averaging of all gradients.

    owner: the optimizer.
    recovery: repeats work that a lost rank has interrupted. None unless on_failure is "continue".
    regroup: the method of `owner` that moves it to the survivors' communicator.
    """

    def __init__(
        self,
        owner: OptimizerWrapper,
        comm: Communicator,
        named: list[Named],
        recovery: StepRecovery | None,
        regroup: Callable[[Communicator], None],
    ) -> None:
        self.caller, self.comm, self.recovery = type(owner).__name__, comm, recovery
        # Dropping the last reference to an optimizer closes it.
        self._owner, self._regroup = weakref.proxy(owner), weakref.WeakMethod(regroup)
        self.model = SharedModel(self.caller, shares_statistics=True)
        self._checksums = Checksums()
        self.doubt_weights()  # A script may load them on one rank before the first step.
        self._options = OptionWatch(self.caller, comm, owner.optimizer, self._checksums)
        self.bypass = BypassWatch(self.caller, [p for _, p in named if p.requires_grad and comm.size > 1])
        self.after_round: Callable[[], None] | None = None
        self._is_closed = False
        if comm.size == 1:
            warn_if_alone()

    @property
    def are_replicas(self) -> bool:
        """Whether there are several ranks that must end each step with equal weights, so no `own_options` are set."""
        return self.comm.size > 1 and not self._owner.own_options

    def repeat[Result](self, work: Callable[[], Result], undo: Callable[[Error], object] | None = None) -> Result:
        """Runs collective work. With on_failure="continue", repeats it until it completes without losing a rank."""
        return self.recovery.run(work, undo, self._regroup()) if self.recovery else work()

    # A step, in the order of the calls.

    def check_open(self) -> None:
        """Raises Error after close()."""
        if self._is_closed:
            raise Error(f"{self.caller} was closed; step with the optimizer that it wrapped, or build another")

    def run_round(self, average: Callable[[], object], undo: Callable[[], object]) -> None:
        """Runs average(), the collectives of one gradient averaging. After a lost rank, calls undo() and repeats them.

        average() must call after_launches().
        """
        rounds = self._options.rounds

        def work() -> None:
            average()
            self.model.statistics.wait()

        def restore(_: Error) -> None:
            undo()
            self._options.rounds = rounds

        self.repeat(work, restore)

    def after_launches(self) -> None:
        """Starts the comparison of optimizer options, if due, and the broadcast of BatchNorm-like running statistics.

        Call it once all gradient buckets are launched.
        """
        if self.recovery:
            self.recovery.begin_average(self.comm)
        self._options.count_round(self._owner.own_options)
        self.model.statistics.post(self.comm)

    def end_round(self) -> None:
        """Waits for the comparison of optimizer options, if any. Raises MismatchError on all ranks if they differ."""
        self._options.wait()
        if self.recovery:
            self.recovery.end_average(self.comm)
        if self.after_round:
            self.after_round()

    def mean_loss(self, loss: Any) -> Any:
        """Returns the mean over ranks of what a closure has returned. Collective unless that is None."""
        if loss is None:
            return None
        own = torch.as_tensor(loss, dtype=torch.float64).detach().reshape(1)
        mean = self.repeat(lambda: self.comm.allreduce(own.clone(), op="avg"))
        return mean[0].to(loss.dtype) if isinstance(loss, torch.Tensor) else float(mean[0])

    def doubt_weights(self) -> None:
        """Makes the next check_weights() compare the ranks' weights. All ranks call it."""
        self._checksums.may_differ = self._checksums.is_on

    def check_weights(self, trained: list[Named]) -> None:
        """Compares the ranks' weights, if there is reason to think that they differ. Collective.

        Repairs differences due to rounding, and raises MismatchError on all ranks for larger ones.
        """
        if self._checksums.may_differ and self.are_replicas:
            self._checksums.discard()
            self.model.note_mismatch()
            if self.repeat(lambda: equalize(self.caller, self.comm, trained)):
                self._checksums.note_repair()

    def end_step(self, trained: list[Named]) -> None:
        """Checks that the ranks' weights are equal, and broadcasts changing buffers, after an update. Collective."""
        self.bypass.end_step()
        self.check_weights(trained)
        if self.comm.size > 1:
            self.model.end_step(lambda work: self.repeat(lambda: work(self.comm)))
        if self.are_replicas:
            self._checksums.advance(1, chain(trained, self.model.buffers()))

    # Other ranks.

    def use(self, comm: Communicator) -> None:
        """Switches to the survivors' communicator."""
        self.comm = comm
        self._options.move(comm)

    def move(self, comm: Communicator) -> None:
        """Switches to a duplicate of `comm`, and restarts the counts of rounds and steps. Collective over `comm`."""
        assert self.recovery
        self.use(lineage_of(self.comm).move(comm))
        self.recovery.start(self.comm)
        self._options.rounds = 0
        self._checksums.reset()
        self.model.restart()

    def close(self) -> None:
        """Refuses further steps. The optimizer's finalizer closes the communicator."""
        self._is_closed = True
        self.bypass.close()
