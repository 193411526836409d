"""The CPU and memory limits of this process's cgroup and its ancestors, in cgroup v1 and v2."""

import functools
import os
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from ... import _core

#: Nested quotas, outermost first: a cgroup's inode, which is the same in every container, and its CPUs.
Quotas = Sequence[tuple[int, float]]

_UNLIMITED = 1 << 62  # cgroup v1 shows the absence of a memory limit as nearly 2^63 bytes.


def cpu_quotas() -> Quotas:
    """Returns this process's CPU quotas, which are cached so that creating a group does not read them again."""
    return _cpu_quotas(os.getpid())


@functools.cache
def _cpu_quotas(_pid: int) -> Quotas:
    quotas = []
    for directory in _directories("cpu"):
        match _read_numbers(directory, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period]:
                quotas.append((directory.stat().st_ino, quota / period))
    return tuple(quotas)


def granted_cpus(ranks: Iterable[Quotas]) -> float:
    """Returns how many CPUs some ranks may use together under their cgroup quotas, counting at most one per rank.

    ranks: each rank's cpu_quotas(). Ranks of one cgroup share its quota.
    """
    unlimited = 0
    nested: defaultdict[tuple[int, float], list[Quotas]] = defaultdict(list)
    for quotas in ranks:
        if quotas:
            inode, cpus = quotas[0]
            nested[inode, cpus].append(quotas[1:])
        else:
            unlimited += 1
    return unlimited + sum(min(cpus, granted_cpus(inner)) for (_, cpus), inner in nested.items())


def memory_limits() -> list[tuple[int, int]]:
    """Returns the limit and the usage, in bytes, of each cgroup that has a limit."""
    return [
        (limit, sum(_read_numbers(directory, "memory.current", "memory.usage_in_bytes")))
        for directory in _directories("memory")
        for limit in _read_numbers(directory, "memory.max", "memory.limit_in_bytes")
        if limit < _UNLIMITED
    ]


@functools.cache
def total_memory() -> int:
    """Returns the bytes of memory that this machine has, or that its cgroups allow."""
    return min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *(limit for limit, _ in memory_limits())])


def _directories(controller: str) -> list[Path]:
    """Returns the directories of this process's cgroups for a controller.

    A container has its own cgroup at the usual mount point, which is known even if /proc is hidden.
    """
    return [Path(name) for name in dict.fromkeys(["/sys/fs/cgroup", *_core.cgroup_directories(controller)])]


def _read_numbers(directory: Path, *names: str) -> list[int]:
    """Returns the numbers in the named files. Missing files are skipped, as are "max" and -1, which mean no limit."""
    words = []
    for name in names:
        with suppress(OSError):
            words += (directory / name).read_text().split()
    return [int(word) for word in words if word.isdigit()]
