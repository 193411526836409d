"""Carries out the choices of codec="auto" in a DistributedOptimizer: another codec, or another strategy."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from ..comm import Communicator
from ..gradients.auto_codec import AutoCodec, Choice, Workload, read_choice
from ..gradients.fragments import senders_of
from ..messages.state_dicts import Entries
from .averaging import GradientAveraging
from .broadcast import broadcast_state_dict
from .buckets import Named
from .buckets.codec_buckets import CodecBuckets
from .error_reset_strategy import ErrorResetStrategy
from .group import Group
from .local.error_reset import obstacle
from .parameters.parameter_set import ParameterSet
from .strategy import Strategy


class StrategySwitch:
    """Keeps the averaging's buckets under error reset, so that a change allocates no symmetric memory.

    The methods that change the choice return the strategy that follows it.
    """

    def __init__(
        self,
        auto: AutoCodec,
        group: Group,
        parameters: ParameterSet,
        averaging: GradientAveraging,
        codec: CodecBuckets,
    ) -> None:
        self.auto, self.averaging = auto, averaging
        self._group, self._parameters, self._codec = group, parameters, codec
        self._resetting: ErrorResetStrategy | None = None
        group.after_round = lambda: auto.timer.note_average()  # A restart replaces the timer.

    def add(self, trained: list[Named]) -> None:
        """Gives new parameters to both strategies. Collective."""
        self.averaging.add(trained)
        if self._resetting:
            self._resetting.add(trained)

    def adapt(self, optimizer: torch.optim.Optimizer) -> Strategy:
        """Follows the wrapped optimizer's step. Now and then it is collective."""
        auto, group, buckets = self.auto, self._group, self._codec.compressed
        if not buckets:
            return self._resetting or self.averaging

        def describe() -> tuple[Communicator, Workload]:
            sizes = [sum(entry.parameter.numel() for entry in bucket.entries) for bucket in buckets]
            allows = auto.allows_error_reset and not obstacle(optimizer, self._parameters.trained)
            return group.comm, Workload(sizes, buckets[0].entries[0].parameter.detach(), senders_of(group.comm), allows)

        choice = self._codec.compressor.next_choice(describe, group.repeat)
        if choice == auto.choice:
            return self._resetting or self.averaging
        if (resetting := self._resetting) and not choice.error_reset:

            def reunite() -> list[torch.Tensor]:
                broadcast_state_dict(group.comm, optimizer, 0)  # From now on, all ranks must take the same steps.
                return resetting.reset.mean_residuals(group.comm)

            for (_, parameter), mean in zip(self._parameters.trained, group.repeat(reunite), strict=True):
                parameter.detach().add_(mean)
        return self._switch(choice)

    def read(self, saved: Sequence[Entries]) -> Choice | None:
        """The choice in the ranks' entries "pycoll", if they have one. Raises InvalidArgument."""
        return read_choice(saved[0].part("auto")) if saved and "auto" in saved[0].state else None

    def resume(self, choice: Choice) -> Strategy:
        """Takes the choice of a checkpoint. Does not communicate."""
        strategy = self._switch(choice)
        self.auto.resume(self._group.comm.rank, choice)
        return strategy

    def broadcast(self, root: int) -> Strategy:
        """Takes rank `root`'s choice. Collective."""
        return self.resume(Choice(*self._group.comm.broadcast_object(tuple(self.auto.choice), root)))

    def _switch(self, choice: Choice) -> Strategy:
        self._codec.compressor.use(choice)
        if self._resetting and not choice.error_reset:
            self._resetting.close()
            self._resetting = None
        elif choice.error_reset and not self._resetting:
            self._resetting = ErrorResetStrategy(self._group, self._parameters, None)
            self._resetting.add(self._parameters.trained)
        if self._resetting:
            self._resetting.reset.codec = self.auto.at(0)
        return self._resetting or self.averaging
