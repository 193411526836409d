"""`pycoll advise`: whether compression pays between these ranks, and how a job scales."""

from .advise import add_parser

__all__ = ["add_parser"]
