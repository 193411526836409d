"""How a pycoll optimizer follows the members."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from ..comm import Communicator
from ..runtime.membership.follower import Change, Follower


@dataclass(eq=False)
class OptimizerFollower(Follower):
    """An optimizer has its own communicator, on which it recovers from losses. Only a join moves it."""

    comm: Callable[[], Communicator]  # Returns that communicator.
    move: Callable[[Communicator], object]
    survivors: Callable[[Collection[int]], Communicator | None]
    in_lockstep: bool = True  # All ranks recover from a loss in the same step.

    def prepare(self, change: Change) -> None:
        if change.is_join:
            self.move(change.comm)
