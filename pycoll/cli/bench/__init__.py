"""`pycoll bench`."""

from .bench import add_parser

__all__ = ["add_parser"]
