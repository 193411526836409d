"""`pycoll bench`: benchmarks a collective and verifies its results."""

from .bench import add_parser

__all__ = ["add_parser"]
