"""What this package needs of a communicator. comm/ has the class, and imports this package."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Protocol

from .. import _core
from ..bootstrap.roster import Roster
from ..environment.settings import Settings
from ..messages import communicator


class Communicator(communicator.Communicator, Protocol):
    """The private names here are the only ones that this package may use."""

    _settings: Settings
    _roster: Roster
    _heap: Any
    _lineage: Any  # Its Lineage, whose module imports this one.
    _successor: Any

    @property
    def members(self) -> list[int]: ...
    @property
    def closed(self) -> bool: ...
    def barrier(self) -> Any: ...
    def broadcast_object(self, thing: Any, /) -> Any: ...
    def shrink(self) -> Any: ...
    def _expect_losses(self) -> None: ...
    def _hand_over(self) -> _core.Transport: ...
    def _leave_job(self) -> None: ...
    def _note_generation(self, generation: int, lost: Collection[int], /) -> None: ...
