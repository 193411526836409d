"""Versions of stored data. docs/stability.md lists the formats, and tests/released/ has a sample of each version."""

from __future__ import annotations

from typing import Any

from .errors import InvalidArgument


def check_version(operation: str, source: object, got: Any, newest: int, *, rank: int | None = None) -> int:
    """The version that `source`, a file or "the state dict", says it has. All from 1 to `newest` are read.

    Raises InvalidArgument for one of a later release, and for anything that is no version.
    """
    if isinstance(got, bool) or not isinstance(got, int) or got < 1:
        raise damaged(operation, source, f"its version is {got!r}, wanted a whole number up to {newest}", rank=rank)
    if got > newest:
        cause = f"has version {got} and this release reads up to version {newest}: upgrade pycoll"
        raise InvalidArgument(f"{operation}: {_where(rank)}{source} {cause}")
    return got


def damaged(operation: str, source: object, cause: str, *, rank: int | None = None) -> InvalidArgument:
    """The error for stored data that no release has written in this form."""
    return InvalidArgument(f"{operation}: {_where(rank)}{source} is damaged: {cause}")


def _where(rank: int | None) -> str:
    return "" if rank is None else f"on rank {rank} "
