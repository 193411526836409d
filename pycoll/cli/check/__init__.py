"""`pycoll check`: which rank, host or link is odd beside the others."""

from .check import add_parser

__all__ = ["add_parser"]
