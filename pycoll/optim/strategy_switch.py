"""Carries out the choices of codec="auto" in a DistributedOptimizer: another codec, or another strategy."""

from collections.abc import Sequence
from typing import Any

import torch

from ..runtime.torch_internals.dynamo import not_traced
from ..training.gradients.auto.auto_codec import AutoCodec, read_choice
from ..training.gradients.auto.candidates import Choice
from ..training.gradients.auto.link_probe import Workload
from ..training.gradients.fragments import senders_of
from ..training.state.state_dicts import Entries
from .broadcast import broadcast_state_dict
from .buckets import Named
from .buckets.queue import BucketQueue
from .error_reset_strategy import ErrorResetStrategy
from .group import Group
from .local.error_reset import obstacle
from .parameters.parameter_set import ParameterSet
from .strategy import Strategy


class StrategySwitch:
    """Switches between gradient averaging and error reset, as codec="auto" chooses.

    The gradient buckets stay allocated under error reset, so that switching back allocates no symmetric memory.
    The methods that may switch return the strategy to use from then on.
    """

    def __init__(
        self,
        auto: AutoCodec,
        group: Group,
        parameters: ParameterSet,
        averaging: Strategy,
        buckets: BucketQueue[Any],
    ) -> None:
        self.auto, self.averaging = auto, averaging
        self._group, self._parameters, self._buckets = group, parameters, buckets
        self._reset_strategy: ErrorResetStrategy | None = None
        group.after_round = buckets.reducer.end_pass  # Error reset marks no pass by itself.

    def add(self, trained: list[Named]) -> None:
        """Gives new parameters to both strategies. Collective."""
        self.averaging.add(trained)
        if self._reset_strategy:
            self._reset_strategy.add(trained)

    @not_traced
    def before_step(self) -> None:
        """Under error reset, tells the timer of codec="auto" that all buckets start now.

        The time until the parameter changes have arrived then counts as waiting for communication.
        """
        if self._reset_strategy and (timing := self._buckets.timing):
            for number, bucket in enumerate(self._buckets):
                timing.note(bucket, number)

    def adapt(self, optimizer: torch.optim.Optimizer) -> Strategy:
        """Lets codec="auto" choose again after a step, and returns the strategy to use next.

        Collective in the steps where it decides.
        """
        auto, group, before = self.auto, self._group, self.auto.choice

        def describe(work: Workload) -> Workload:
            if auto.allows_error_reset and not obstacle(optimizer, self._parameters.trained):
                work = work._replace(senders=senders_of(group.comm), allows_error_reset=True)
            return work

        self._buckets.reducer.adapt(describe, group.repeat)
        if (choice := auto.choice) == before:
            return self._reset_strategy or self.averaging
        if (resetting := self._reset_strategy) and not choice.error_reset:

            def equalize_ranks() -> list[torch.Tensor]:
                broadcast_state_dict(group.comm, optimizer, 0)  # From now on, all ranks must take the same steps.
                return resetting.reset.mean_residuals(group.comm)

            for (_, parameter), mean in zip(self._parameters.trained, group.repeat(equalize_ranks), strict=True):
                parameter.detach().add_(mean)
        return self._switch(choice)

    def read(self, saved: Sequence[Entries]) -> Choice | None:
        """Returns the choice of codec="auto" in the first saved "pycoll" entry, or None if there is none.

        Raises InvalidArgument if the saved choice is damaged, or is from a later release.
        """
        return read_choice(saved[0]) if saved else None

    def resume(self, choice: Choice) -> Strategy:
        """Adopts a saved choice of codec="auto", and returns the strategy for it. Does not communicate."""
        strategy = self._switch(choice)
        self.auto.resume(self._group.comm.rank, choice)
        return strategy

    def broadcast(self, root: int) -> Strategy:
        """Adopts what codec="auto" has chosen on rank `root`, and returns the strategy for it. Collective."""
        return self.resume(Choice(*self._group.comm.broadcast_object(tuple(self.auto.choice), root)))

    def _switch(self, choice: Choice) -> Strategy:
        self._buckets.reducer.use(choice)
        if self._reset_strategy and not choice.error_reset:
            self._reset_strategy.close()
            self._reset_strategy = None
        elif choice.error_reset and not self._reset_strategy:
            self._reset_strategy = ErrorResetStrategy(self._group, self._parameters, None)
            self._reset_strategy.add(self._parameters.trained)
        if self._reset_strategy:
            self._reset_strategy.reset.codec = self.auto.at(0)
        return self._reset_strategy or self.averaging
