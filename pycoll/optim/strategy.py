"""What a DistributedOptimizer asks of the method by which its ranks train one model."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import torch

from .buckets import Named

Closure = Callable[[], Any]


class Strategy(ABC):
    """Gradient averaging, delayed or not, or error reset. All ranks have the same one, and change it at once."""

    has_own_state = False
    """Whether the wrapped optimizer's state differs between ranks."""

    @abstractmethod
    def add(self, trained: list[Named]) -> None:
        """Takes new parameters, which are the same on all ranks. Collective."""

    # A step, in the order of the calls.

    @abstractmethod
    def zero_grad(self, optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
        """Clears the gradients. Collective after a backward pass whose step was skipped."""

    def skip_step(self) -> None:
        """Ends what was sent of gradients that will not be used. Collective after a backward pass without a step."""
        return

    @abstractmethod
    def on_gradient(self, parameter: torch.Tensor) -> None:
        """A backward pass has added to the parameter's gradient."""

    @abstractmethod
    def synchronize(self) -> None:
        """Makes the gradients those that the step will use. Collective."""

    @abstractmethod
    def is_synchronized(self) -> bool:
        """Whether the gradients are those that the step will use."""

    @abstractmethod
    def before_unscaling(self) -> None:
        """A GradScaler is about to look for overflows, and must decide alike on all ranks. Collective."""

    @abstractmethod
    def clip(self, clip: Callable[[], torch.Tensor], *, error_if_nonfinite: bool) -> torch.Tensor:
        """Calls torch's clipping, and returns a norm that is the same on all ranks. Collective."""

    @abstractmethod
    def step(self, optimizer: torch.optim.Optimizer, closure: Closure | None) -> Any:
        """Communicates, and returns the result of the wrapped optimizer's step. Collective."""

    @abstractmethod
    def end_step(self) -> None:
        """Is called on the strategy of the next step, which codec="auto" may just have chosen. Collective."""

    # State between steps. A strategy that has none of its own leaves all but residuals() as they are.

    @abstractmethod
    def residuals(self) -> list[torch.Tensor]:
        """What this rank has not sent yet; not copies."""

    def flush(self) -> None:
        """Applies an update that is delayed, and leaves the communicator free. One rank alone may call it."""
        return

    def state_dict(self, *, is_common: bool) -> dict[str, Any]:
        """Entries under the key "pycoll". is_common: only what is the same on all ranks."""
        return {}

    def load(self, saved: list[dict[str, Any]]) -> None:
        """Takes this rank's share of the ranks' checked entries."""
        return

    def broadcast(self, root: int) -> None:
        """Takes from rank `root` what all ranks must have in common. Collective."""
        return

    def cancel(self) -> None:
        """Discards what is under way for the next step, so that all ranks begin it alike."""
        return

    def close(self) -> None:
        """Leaves the model as it is between steps."""
        return
