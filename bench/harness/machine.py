"""Where and when: what JSON results begin with."""

import os
import platform
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from . import ROOT


def cores() -> list[int]:
    return sorted(os.sched_getaffinity(0))


def now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def peak_resident_kib() -> int:
    """The largest resident set of this process so far, including the shared memory that it has touched."""
    return int(re.findall(r"VmHWM:\s*(\d+) kB", Path("/proc/self/status").read_text())[0])


def summary() -> dict[str, Any]:
    """The environment that most result files record."""
    return {
        "machine": _processor(),
        "cores": len(cores()),
        "kernel": platform.release(),
        "commit": _said(["git", "-C", str(ROOT), "rev-parse", "--short", "HEAD"]) or None,
        "changed": _has_changes(),
        "time": now(),
    }


def of_job(ranks: int, transport: str, peer: str | None = None) -> dict[str, Any]:
    """The environment as `pycoll bench` records it. With a peer it includes the versions of MPI and mpi4py."""
    from pycoll.cli.bench.report import environment_of

    return environment_of(SimpleNamespace(comm=SimpleNamespace(size=ranks, transport=transport), peer=peer))


def describe() -> dict[str, object]:
    """The environment in detail, for comparisons that depend on the compiler and on huge pages."""
    compiler = _said(["c++", "--version"])
    return {
        "time": now(),
        "machine": _processor(),
        "cores": len(cores()),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
        "kernel": platform.release(),
        "libc": " ".join(platform.libc_ver()),
        "compiler": compiler.splitlines()[0] if compiler else None,
        "transparent_huge_pages": _chosen("enabled"),
        "shared_huge_pages": _chosen("shmem_enabled"),
        "commit": _said(["git", "-C", str(ROOT), "rev-parse", "HEAD"]) or None,
        "changed": _has_changes(),
    }


def _has_changes() -> bool:
    return bool(_said(["git", "-C", str(ROOT), "status", "--porcelain", "--untracked-files=no"]))


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _chosen(name: str) -> str | None:
    """The bracketed word of a switch of the kernel's huge pages."""
    try:
        words = Path("/sys/kernel/mm/transparent_hugepage", name).read_text().split()
    except OSError:
        return None
    return next((word.strip("[]") for word in words if word.startswith("[")), None)


def _said(command: list[str]) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=20).stdout.strip()
    except OSError, subprocess.TimeoutExpired:
        return ""
