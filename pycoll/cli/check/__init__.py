"""`pycoll check`: finds the ranks, hosts and links that are outliers."""

from .check import add_parser

__all__ = ["add_parser"]
