"""What this machine has for ranks: cores, memory; and how many of them are asked for."""

import argparse
import os
from collections.abc import Callable
from pathlib import Path

from ..runtime.environment import cgroup


def ranks_from(least: int) -> Callable[[str], int]:
    """For argparse: a number of ranks, at least so many."""

    def parse(text: str) -> int:
        if not text.isdigit() or int(text) < least:
            raise argparse.ArgumentTypeError(f"{text!r}: wanted a number of ranks, at least {least}")
        return int(text)

    return parse


def read_if_there(path: str | Path) -> str:
    """What the kernel says in a file of /proc or /sys, or "" where it is hidden or not there."""
    try:
        return Path(path).read_text().strip()
    except OSError:  # also the speed of a virtual or unplugged interface
        return ""


def cores() -> list[set[int]]:
    """The CPUs this process may use, one set a physical core (its hardware threads), in order."""
    seen: dict[str, set[int]] = {}
    for cpu in sorted(os.sched_getaffinity(0)):
        siblings = read_if_there(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
        seen.setdefault(siblings or str(cpu), set()).add(cpu)
    return list(seen.values())


def quota() -> float | None:
    """How many CPUs' worth of time the control group grants, or None for no limit."""
    return min((cpus for _, cpus in cgroup.cpu_quotas()), default=None)


def memory_limit() -> int | None:
    """Bytes that the control group grants, or None for no limit."""
    return min((limit for limit, _ in cgroup.memory_limits()), default=None)


def meminfo(name: str) -> int:
    """A line of /proc/meminfo: bytes, or a plain count where the line has no unit; 0 if there is none."""
    for line in read_if_there("/proc/meminfo").splitlines():
        if line.startswith(name + ":"):
            words = line.split()
            return int(words[1]) * (1024 if len(words) > 2 else 1)
    return 0
