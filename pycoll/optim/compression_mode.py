"""Whether a DistributedOptimizer averages gradients or uses error reset, and how codec="auto" changes that."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from ..comm import Communicator
from ..errors import InvalidArgument
from .auto_codec import CHOICES, AutoCodec, Choice, Workload, is_auto, is_networked, read_choice
from .broadcast import broadcast_state_dict
from .buckets import Named
from .checkpoint import entries_of, warn_of_loss
from .compression import Compression, compression_of
from .compression.gradient_codec import GradientCodec
from .fragments import checked_codec
from .local.error_reset import ErrorReset, obstacle, read_states
from .parameters.parameter_set import ParameterSet

_WHO = "DistributedOptimizer"
_BUCKETS, _LEAST_BUCKET = 8, 1 << 20  # With "auto", all but the last of so many buckets overlap the backward pass.

#: Runs collective work on the optimizer's present communicator, again if a rank is lost.
Repeat = Callable[[Callable[[Communicator], Any]], Any]


class Saved(NamedTuple):
    """What a checkpoint has of this object."""

    choice: Choice | None
    error_reset: list[dict[str, Any]]


class CompressionMode:
    """Interprets the arguments `codec` and `error_reset`. Raises InvalidArgument.

    gradients: how gradients are compressed, if at all. error_reset: is set while that rule is in use.
    """

    def __init__(self, comm: Communicator, codec: Any, error_reset: bool, *, continues: bool) -> None:
        self.auto: AutoCodec | None = None
        self.error_reset: ErrorReset | None = None
        self.gradients = None if is_auto(codec) else compression_of(codec)
        self.description = f"{'auto' if is_auto(codec) else self.gradients}{' with error_reset' * error_reset}"
        self.needs_buckets = not error_reset
        if error_reset:
            if is_auto(codec):
                raise InvalidArgument(f'{_WHO}: codec="auto" chooses error_reset by itself, wanted only one of the two')
            chosen, self.gradients = checked_codec(_WHO, codec, self.gradients), None
            self.error_reset = ErrorReset(chosen) if comm.size > 1 or continues else None
        elif is_auto(codec):
            auto = AutoCodec(_WHO)
            if continues or is_networked(comm):
                self.auto, self.gradients = auto, Compression(auto)
            else:
                auto.announce(comm.rank, CHOICES[0], "all ranks share memory")

    def check(self, optimizer: torch.optim.Optimizer, named: list[Named]) -> None:
        """Raises InvalidArgument if error reset was asked for, and cannot train these parameters."""
        if not self.needs_buckets and (cause := obstacle(optimizer, named)):
            raise InvalidArgument(f"{_WHO}: error_reset cannot be used, since {cause}")

    def bucket_bytes(self, trained: list[Named], most: int) -> int:
        """The size of the buckets for these parameters."""
        total = sum(parameter.numel() * parameter.element_size() for _, parameter in trained)
        return min(most, max(total // _BUCKETS, _LEAST_BUCKET)) if self.auto else most

    def restart(self) -> None:
        """Makes all ranks begin the next step alike, whatever each has loaded or missed."""
        if self.error_reset:
            self.error_reset.cancel()
        if self.auto:
            self.auto.restart()

    def adapt(
        self, optimizer: torch.optim.Optimizer, parameters: ParameterSet, codec: GradientCodec, repeat: Repeat
    ) -> None:
        """Ends a step with "auto", before error reset launches its next exchange. Now and then it is collective."""
        auto = self.auto
        if not (auto and auto.count_step() and codec.compressed):
            return
        sizes = [sum(entry.parameter.numel() for entry in bucket.entries) for bucket in codec.compressed]
        like, allows = codec.compressed[0].entries[0].parameter.detach(), not obstacle(optimizer, parameters.trained)

        def measure(comm: Communicator) -> tuple[Any, ...]:
            work = Workload(sizes, like, comm.size, allows)
            return comm.rank, *auto.measure(comm, work), work

        choice = auto.decide(*repeat(measure))
        if (reset := self.error_reset) and not choice.error_reset:

            def reunite(comm: Communicator) -> list[torch.Tensor]:
                broadcast_state_dict(comm, optimizer, 0)  # From now on, all ranks must take the same steps.
                return reset.mean_residuals(comm)

            for (_, parameter), mean in zip(parameters.trained, repeat(reunite), strict=True):
                parameter.detach().add_(mean)
        self._switch(choice, parameters, codec)

    def _switch(self, choice: Choice, parameters: ParameterSet, codec: GradientCodec) -> None:
        """Does not communicate."""
        assert self.auto
        if choice != self.auto.choice and choice not in CHOICES[1:3]:
            codec.store.load("residuals", {})  # They are a rounding error of one gradient, and would come late.
        self.auto.choice = choice
        if self.error_reset and not choice.error_reset:
            self.error_reset.close()
            self.error_reset = None
        elif choice.error_reset and not self.error_reset:
            self.error_reset = ErrorReset(None)
            self.error_reset.add(parameters.trained)
        if self.error_reset:
            self.error_reset.codec = self.auto.at(0)

    # Checkpoints.

    def state_dict(self, comm: Communicator, *, is_common: bool) -> dict[str, Any]:
        """Entries under the key "pycoll". is_common: only what is the same on all ranks."""
        state = {"auto": self.auto.state_dict()} if self.auto else {}
        if self.error_reset:
            state["error_reset"] = self.error_reset.state_dict(comm, is_common=is_common)
        return state

    def read(self, comm: Communicator, parameters: ParameterSet, states: list[dict[str, Any]]) -> Saved:
        """Checks an optimizer's states, and warns of what cannot be taken over. Changes nothing."""
        own = [entries_of(state, comm.rank).part("pycoll") for state in states if "pycoll" in state]
        choice = read_choice(own[0].part("auto")) if self.auto and own and "auto" in own[0].state else None
        parts = [each.part("error_reset") for each in own if "error_reset" in each.state]
        if choice.error_reset if choice else self.error_reset:
            return Saved(choice, read_states(comm, parameters.trained, parts))
        if parts:
            warn_of_loss(_WHO, comm.rank, "drops the changes that the ranks had not sent, since it has no error_reset")
        return Saved(choice, [])

    def load(self, comm: Communicator, parameters: ParameterSet, codec: GradientCodec, saved: Saved) -> None:
        """Takes what read() has returned."""
        if saved.choice:
            self._switch(saved.choice, parameters, codec)
        if self.error_reset:
            self.error_reset.load(comm, saved.error_reset)

    def broadcast(self, comm: Communicator, parameters: ParameterSet, codec: GradientCodec, root: int) -> None:
        """Takes rank `root`'s choice and count of exchanges. Collective."""
        if self.auto:
            self._switch(Choice(*comm.broadcast_object(tuple(self.auto.choice), root)), parameters, codec)
        if self.error_reset:
            self.error_reset.step = comm.broadcast_object(self.error_reset.step, root)
