"""The public communicator: collectives, symmetric memory, init() and ContinuingCommunicator."""

from .communicator import Communicator
from .continuing import ContinuingCommunicator
from .world import init

__all__ = ["Communicator", "ContinuingCommunicator", "init"]
