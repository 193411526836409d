"""Communicators, and all that happens before there is one: who started the ranks, where they are, how they meet."""

from .communicator import Communicator
from .continuing import ContinuingCommunicator
from .world import init

__all__ = ["Communicator", "ContinuingCommunicator", "init"]
