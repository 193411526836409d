"""The result of one check, which is one line of the report of `pycoll doctor`."""

import os
from dataclasses import dataclass


@dataclass(frozen=True)
class Check:
    """A check's name, its status ("ok", "warn" or "fail"), its finding, and a command that fixes a problem."""

    name: str
    status: str
    found: str
    fix: str = ""


def ok(name: str, found: str) -> Check:
    return Check(name, "ok", found)


def warn(name: str, found: str, fix: str) -> Check:
    """Returns the result for something that works, but is slow or incomplete."""
    return Check(name, "warn", found, fix)


def fail(name: str, found: str, fix: str) -> Check:
    """Returns the result for something that does not work."""
    return Check(name, "fail", found, fix)


def as_root(command: str) -> str:
    """Prefixes the command with sudo, unless the user is root, who needs none and in a container seldom has it."""
    return f"sudo {command}" if os.geteuid() else command


def gigabytes(count: float) -> str:
    return f"{count / 2**30:.1f} GiB"
