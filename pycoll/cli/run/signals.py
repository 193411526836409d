"""Decides which processes of a job receive a signal that is sent to `pycoll run`."""

import os
import signal
import subprocess
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from ...runtime.environment.rank_state import processes_of
from .members import kill, members, status

ENDING = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
FORWARDED = ENDING | {signal.SIGUSR1, signal.SIGUSR2}
_SHELLS = {"sh", "ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "tcsh", "zsh"}


def forwarded() -> set[signal.Signals]:
    """Returns the signals to forward to the ranks. Under nohup, SIGHUP is not among them."""
    return FORWARDED - {signal.SIGHUP} if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else FORWARDED


def recipients(folder: Path, number: int) -> set[int]:
    """Returns the processes to which a signal is forwarded: the ranks, but not their data loader workers.

    A rank's process is the one that has called init(). Until then, it is the process that was started for the rank, or
    that process's children if it is a shell. Wrapper processes above a rank get the signal too, if they have a handler
    for it or if it is meant to end the job.
    """
    found = members(folder)
    parents = {pid: int(status(pid, "PPid") or 0) for pid, rank in found.items() if rank is not None}
    ranks = processes_of(folder) & parents.keys()
    known = {found[pid] for pid in ranks}
    starters = {os.getpid(), *(found.keys() - parents.keys())}
    left = [pid for pid, parent in parents.items() if parent in starters and found[pid] not in known]
    while left:
        pid = left.pop()
        if children := [child for child, parent in parents.items() if parent == pid] if _is_shell(pid) else []:
            left += children
        else:
            ranks.add(pid)
    wrappers = set()
    for pid in ranks:
        above = parents[pid]
        while above in parents and above not in wrappers:
            wrappers.add(above)
            above = parents[above]
    return ranks | {pid for pid in wrappers if number in ENDING or _has_signal_handler(pid, number)}


def signal_ranks(folder: str, number: int, launcher_host: str) -> None:
    """Sends signal `number` to the job's ranks on this host. `pycoll run` calls it through a remote shell.

    It does nothing on `launcher_host`, where `pycoll run` has signalled the ranks itself.
    """
    for pid in recipients(Path(folder), number) if os.uname().nodename != launcher_host else ():
        kill(pid, number)


@contextmanager
def stopped(pids: Collection[int]) -> Iterator[None]:
    """Keeps the processes stopped with SIGSTOP for the duration of the block.

    SIGTSTP would not do: the processes have sessions of their own, where Linux ignores it.
    """
    # This shell continues them even if we are killed. A stopped rank would never see the SIGTERM that it then gets.
    line = ["/bin/sh", "-c", 'read -r _; kill -CONT "$@" 2>/dev/null', "sh", *map(str, pids)]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True):
        for pid in pids:
            kill(pid, signal.SIGSTOP)
        yield


@contextmanager
def on_ctrl_z(suspended: Callable[[], AbstractContextManager[None]]) -> Iterator[None]:
    """Makes Ctrl-Z (SIGTSTP) during the block enter `suspended()`, stop this process, and leave it on resuming."""

    def stop(_number: int, _frame: object) -> None:
        signal.signal(signal.SIGTSTP, signal.SIG_IGN)
        with suspended():
            signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTSTP)
            signal.signal(signal.SIGTSTP, stop)

    if (before := signal.getsignal(signal.SIGTSTP)) != signal.SIG_IGN:
        signal.signal(signal.SIGTSTP, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTSTP, before)


def _has_signal_handler(pid: int, number: int) -> bool:
    return bool(int(status(pid, "SigCgt") or "0", 16) >> (number - 1) & 1)


def _is_shell(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/exe").readlink().name in _SHELLS
    return False
