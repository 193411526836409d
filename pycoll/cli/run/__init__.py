"""`pycoll run`: starts ranks."""

from .launch import add_parser

__all__ = ["add_parser"]
