"""Finds slow ranks and links."""

from .slow_ranks import Slowness
from .watch import SlownessWatch

__all__ = ["Slowness", "SlownessWatch"]
