"""The interface between a DistributedOptimizer and the method by which its ranks train one model."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import torch

from .buckets import Named

Closure = Callable[[], Any]


class Strategy(ABC):
    """A training method: gradient averaging or error reset. All ranks always use the same one."""

    has_own_state = False
    """Whether the wrapped optimizer's state differs between ranks."""

    @abstractmethod
    def add(self, trained: list[Named]) -> None:
        """Adds parameters, which are the same on all ranks. Collective."""

    # A step, in the order of the calls.

    @abstractmethod
    def zero_grad(self, optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
        """Clears the gradients. Collective after a backward pass whose step was skipped."""

    def skip_step(self) -> None:
        """Finishes any all-reduces that a backward pass has started, if the script skips its step. Then collective."""
        return

    @abstractmethod
    def on_gradient(self, parameter: torch.Tensor) -> None:
        """Handles a gradient that a backward pass has just accumulated into the parameter."""

    @abstractmethod
    def synchronize(self) -> None:
        """Sets each .grad to the gradient that the step will use, which may mean averaging it now. Collective."""

    @abstractmethod
    def is_synchronized(self) -> bool:
        """Whether the gradients are those that the step will use."""

    @abstractmethod
    def before_unscaling(self) -> None:
        """Ensures that a GradScaler, which is about to look for overflows, finds the same on all ranks. Collective."""

    @abstractmethod
    def clip(self, clip: Callable[[], torch.Tensor], *, error_if_nonfinite: bool) -> torch.Tensor:
        """Calls torch's clipping, and returns a norm that is the same on all ranks. Collective."""

    @abstractmethod
    def step(self, optimizer: torch.optim.Optimizer, closure: Closure | None) -> Any:
        """Communicates, and returns the result of the wrapped optimizer's step. Collective."""

    @abstractmethod
    def end_step(self) -> None:
        """Runs the checks and communication that follow a step. Collective.

        If codec="auto" has just switched strategies, it is called on the new one.
        """

    # State between steps. A strategy that has none of its own leaves all but residuals() as they are.

    @abstractmethod
    def residuals(self) -> list[torch.Tensor]:
        """Returns this rank's residuals: the gradients or parameter changes that it has not sent yet (not copies)."""

    def state_dict(self, *, is_common: bool) -> dict[str, Any]:
        """Returns the strategy's part of a checkpoint's "pycoll" entry. is_common: only what is equal on all ranks."""
        return {}

    def load(self, saved: list[dict[str, Any]]) -> None:
        """Loads this rank's share of the ranks' validated checkpoint entries."""
        return

    def broadcast(self, root: int) -> None:
        """Broadcasts from rank `root` the strategy's state that must be equal on all ranks. Collective."""
        return

    def cancel(self) -> None:
        """Discards work in flight for the next step, so that all ranks begin that step in the same state."""
        return

    def close(self) -> None:
        """Ends any work in flight, removes the strategy's hooks, and leaves the model as it is between steps."""
        return
