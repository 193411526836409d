"""The processes of a job on this machine, as /proc shows them, and which of them a signal is for."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from ...environment.rank_state import processes_of

ENDING = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
FORWARDED = ENDING | {signal.SIGUSR1, signal.SIGUSR2}
_SHELLS = {"sh", "ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "tcsh", "zsh"}


def forwarded() -> set[signal.Signals]:
    """The signals that we pass on: under nohup, not SIGHUP."""
    return FORWARDED - {signal.SIGHUP} if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else FORWARDED


def members(folder: Path) -> dict[int, int | None]:
    """Processes that the job started on this machine and that still run, with their ranks; rank.sh has none.

    They carry the job's folder in their environment. Hosts that are containers may see each other's processes.
    """
    found: dict[int, int | None] = {}
    own_host = os.fsencode(f"PYCOLL_RUN_HOST={os.uname().nodename}")
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                words = (entry / "environ").read_bytes().split(b"\0")
            except OSError:  # gone, or somebody else's
                continue
            if os.fsencode(f"PYCOLL_RUN_DIR={folder}") in words:
                if any(word.startswith(b"PYCOLL_RUN_HOST=") and word != own_host for word in words):
                    continue
                mark = b"PYCOLL_RUN_RANK="
                found[int(entry.name)] = next((int(w.removeprefix(mark)) for w in words if w.startswith(mark)), None)
    return found


def states(folder: Path) -> dict[int, str]:
    """Of each rank on this machine, the state that Linux gives its process: "T" if it, or a child of it, is stopped."""
    found: dict[int, str] = {}
    for pid, rank in members(folder).items():
        if rank is not None and found.get(rank) != "T" and (state := _status(pid, "State")):
            found[rank] = state[0]
    return found


def recipients(folder: Path, number: int) -> set[int]:
    """The processes that a signal to the job is for: the ranks, and not the loader workers that they have started.

    A rank is a process that has called init(), or else the one that was started, seen through shells. Wrappers around
    it get the signal too, unless that would end them and it is not meant to.
    """
    found = members(folder)
    parents = {pid: int(_status(pid, "PPid") or 0) for pid, rank in found.items() if rank is not None}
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
    return ranks | {pid for pid in wrappers if number in ENDING or _catches(pid, number)}


def signal_ranks(folder: str, number: int, but_on: str) -> None:
    """Runs on each host of an mpirun. but_on: the name of the machine whose ranks `pycoll run` has signalled itself."""
    for pid in recipients(Path(folder), number) if os.uname().nodename != but_on else ():
        kill(pid, number)


def kill(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def _status(pid: int, field: str) -> str:
    """Nothing if the process has gone."""
    with suppress(OSError):
        text = Path(f"/proc/{pid}/status").read_text(errors="replace")
        return text.partition(f"\n{field}:")[2].partition("\n")[0].strip()
    return ""


def _catches(pid: int, number: int) -> bool:
    return bool(int(_status(pid, "SigCgt") or "0", 16) >> (number - 1) & 1)


def _is_shell(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/exe").readlink().name in _SHELLS
    return False
