"""Finds and ends the processes of a job on this machine, by way of /proc.

rank.sh runs this file after a rank that mpirun has started on another machine, so it imports nothing of pycoll.
"""

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

_GRACE = 2.0  # seconds between SIGTERM and SIGKILL


def members(folder: Path) -> dict[int, int | None]:
    """Maps the pids of the job's processes on this machine to their ranks, or to None for helpers such as rank.sh.

    A process belongs to the job if its PYCOLL_RUN_DIR is `folder`. Processes of another PYCOLL_RUN_HOST are skipped,
    since hosts that are containers may see each other's processes.
    """
    found: dict[int, int | None] = {}
    own_host = os.fsencode(f"PYCOLL_RUN_HOST={os.uname().nodename}")
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                words = (entry / "environ").read_bytes().split(b"\0")
            except OSError:  # The process has exited, or belongs to another user.
                continue
            if os.fsencode(f"PYCOLL_RUN_DIR={folder}") in words:
                if any(word.startswith(b"PYCOLL_RUN_HOST=") and word != own_host for word in words):
                    continue
                mark = b"PYCOLL_RUN_RANK="
                found[int(entry.name)] = next((int(w.removeprefix(mark)) for w in words if w.startswith(mark)), None)
    return found


def states(folder: Path) -> dict[int, str]:
    """Returns the Linux process state of each rank on this machine: "T" if it or one of its children is stopped."""
    found: dict[int, str] = {}
    for pid, rank in members(folder).items():
        if rank is not None and found.get(rank) != "T" and (state := status(pid, "State")):
            found[rank] = state[0]
    return found


def kill(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def status(pid: int, field: str) -> str:
    """Returns a field of /proc/PID/status, or "" if the process has exited."""
    with suppress(OSError):
        text = Path(f"/proc/{pid}/status").read_text(errors="replace")
        return text.partition(f"\n{field}:")[2].partition("\n")[0].strip()
    return ""


def end_children(folder: Path, rank: int) -> None:
    """Ends the processes that an exited rank has left running, once all ranks of this host have exited.

    Until then another rank might need them. A forked process does the waiting, so the call returns at once.
    """

    def remaining() -> list[int]:
        return [pid for pid, pid_rank in members(folder).items() if pid_rank == rank]

    if not remaining() or os.fork():
        return
    while None in members(folder).values() and remaining():  # Each rank's rank.sh lives as long as the rank.
        time.sleep(0.2)
    for pid in remaining():
        kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + _GRACE
    while remaining() and time.monotonic() < deadline:
        time.sleep(0.02)
    for pid in remaining():
        kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    end_children(Path(os.environ["PYCOLL_RUN_DIR"]), int(sys.argv[1]))
