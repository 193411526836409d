"""Reads this machine's cores and memory limits, and parses the number of ranks that a command asks for."""

import argparse
import os
from collections.abc import Callable
from pathlib import Path

from ..runtime.environment import cgroup


def ranks_from(least: int) -> Callable[[str], int]:
    """Returns an argparse type for a number of ranks that is at least `least`."""

    def parse(text: str) -> int:
        if not text.isdigit() or int(text) < least:
            raise argparse.ArgumentTypeError(f"{text!r}: wanted a number of ranks, at least {least}")
        return int(text)

    return parse


def read_if_there(path: str | Path) -> str:
    """Returns the text of a file in /proc or /sys, or "" if the file is hidden or missing."""
    try:
        return Path(path).read_text().strip()
    except OSError:  # Reading the speed of a virtual or unplugged interface fails too.
        return ""


def cores() -> list[set[int]]:
    """Returns the CPUs that this process may use, as one set of hardware threads for each physical core, in order."""
    seen: dict[str, set[int]] = {}
    for cpu in sorted(os.sched_getaffinity(0)):
        siblings = read_if_there(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
        seen.setdefault(siblings or str(cpu), set()).add(cpu)
    return list(seen.values())


def quota() -> float | None:
    """Returns the cgroup's CPU quota as a number of CPUs, or None if there is no limit."""
    return min((cpus for _, cpus in cgroup.cpu_quotas()), default=None)


def memory_limit() -> int | None:
    """Returns the cgroup's memory limit in bytes, or None if there is no limit."""
    return min((limit for limit, _ in cgroup.memory_limits()), default=None)


def meminfo(name: str) -> int:
    """Returns a field of /proc/meminfo in bytes, or as a plain count if it has no unit, or 0 if it is missing."""
    for line in read_if_there("/proc/meminfo").splitlines():
        if line.startswith(name + ":"):
            words = line.split()
            return int(words[1]) * (1024 if len(words) > 2 else 1)
    return 0
