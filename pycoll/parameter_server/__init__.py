"""A parameter server: see docs/systems/parameter-server.md.

Requests are handled in Python, and copy gradients once and parameters twice.
"""

from .optimizer import PSOptimizer
from .parameter_server import ParameterServer
from .staleness import Mode, bounded
from .worker import Pending

__all__ = ["Mode", "PSOptimizer", "ParameterServer", "Pending", "bounded"]
