"""`pycoll doctor`: checks the installation and this machine."""

from .doctor import add_parser

__all__ = ["add_parser"]
