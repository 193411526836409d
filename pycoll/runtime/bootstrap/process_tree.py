"""Detects whether processes of this host were launched as one job, as by `server.py & worker.py & wait`."""

import os
import re
from contextlib import suppress
from pathlib import Path

# Kernel functions in which a parent waits for its children to exit or to write. One that runs, or sleeps on a timer,
# may be about to start the ranks of a second job.
_KERNEL_WAIT_FUNCTIONS = re.compile("do_wait|sigsuspend|pipe_read|do_sys_poll|do_poll")


def pid_namespace() -> str:
    """Returns the id of this process's PID namespace, or "" if /proc is hidden."""
    try:
        return str(Path("/proc/self/ns/pid").readlink())
    except OSError:
        return ""


def have_one_launcher(pids: set[int]) -> bool:
    """Whether an ancestor of this process has started exactly these processes, and now waits for them."""
    try:
        ancestor, parents = os.getpid(), _parents()
        while (found := _launched_by(ancestor, pids, parents)) and found != pids:
            ancestor = parents[ancestor]
        # The launcher may have started more processes between the scan and its wait.
        return found == pids and _launched_by(ancestor, pids, _parents()) == pids
    except OSError, KeyError:
        return False


def _parents() -> dict[int, int]:
    """Maps every process to its parent, since not every kernel has /proc/PID/task/TID/children."""
    parents = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError, IndexError):  # It has exited.
                parents[int(entry.name)] = int((entry / "stat").read_bytes().rpartition(b")")[2].split()[1])
    return parents


def _launched_by(root: int, pids: set[int], parents: dict[int, int]) -> set[int]:
    """Returns the members of `pids` that are the process `root` or its descendants. parents: each process's parent.

    The result is empty if the process tree under `root` has any other process that is not just waiting for its
    children. Below a member of `pids`, only direct children are looked at, and other processes are allowed.
    """
    children = {child for child, parent in parents.items() if parent == root}
    if root in pids:
        return {root} | (children & pids)
    if not _KERNEL_WAIT_FUNCTIONS.search(Path(f"/proc/{root}/wchan").read_text()):
        return set()
    found = [_launched_by(child, pids, parents) for child in children]
    return set().union(*found) if all(found) else set()
