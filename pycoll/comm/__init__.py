"""The public communicator: collectives, symmetric memory, init() and ContinuingCommunicator."""

from typing import TYPE_CHECKING

from ..base import lazy
from .communicator import Communicator

if TYPE_CHECKING or lazy.is_eager():
    from .continuing import ContinuingCommunicator
    from .world import init
else:
    __getattr__ = lazy.attributes(__name__, {"continuing": ("ContinuingCommunicator",), "world": ("init",)})

__all__ = ["Communicator", "ContinuingCommunicator", "init"]
