"""One line of `pycoll doctor`."""

import os
from dataclasses import dataclass


@dataclass(frozen=True)
class Check:
    """What was looked at, "ok", "warn" or "fail", what was found, and the command that fixes it where it is not ok."""

    name: str
    status: str
    found: str
    fix: str = ""


def ok(name: str, found: str) -> Check:
    return Check(name, "ok", found)


def warn(name: str, found: str, fix: str) -> Check:
    """Works, but something is slower or missing."""
    return Check(name, "warn", found, fix)


def fail(name: str, found: str, fix: str) -> Check:
    """Does not work."""
    return Check(name, "fail", found, fix)


def as_root(command: str) -> str:
    """Root needs no sudo, and in a container seldom has one."""
    return f"sudo {command}" if os.geteuid() else command


def gigabytes(count: float) -> str:
    return f"{count / 2**30:.1f} GiB"
