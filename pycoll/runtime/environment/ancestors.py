"""Detects nested launchers from this process's ancestors. Environment variables cannot, because they are inherited.

Where /proc is hidden, only children of Python's multiprocessing are detected.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

MPI_RANKS = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK")
#: The process id of a `pycoll run` that has passed its rank of MPI on to its only child.
TASK = "PYCOLL_RUN_TASK"
# The programs that are the parents of the ranks of mpirun and srun.
_DAEMONS = (b"prte", b"orte", b"mpirun", b"mpiexec", b"hydra_pmi_proxy", b"slurmstepd")


def is_importing_script() -> bool:
    """Whether this is a multiprocessing child that is still importing the parent's script."""
    script = sys.modules.get("__mp_main__")
    return script is not None and script.__name__ == "__mp_main__" and script is not sys.modules["__main__"]


def is_child_of_multiprocessing() -> bool:
    multiprocessing = sys.modules.get("multiprocessing")
    return bool(multiprocessing and (multiprocessing.parent_process() or is_importing_script()))


def is_fork() -> bool:
    """Whether multiprocessing has started this process by fork or forkserver. It then exits without exit handlers."""
    return is_child_of_multiprocessing() and "--multiprocessing-fork" not in sys.orig_argv


def is_child_of_script() -> bool:
    """Whether this process was started by multiprocessing, or by a Python program that has the same MPI rank."""
    if is_child_of_multiprocessing():
        return True
    if name := next((name for name in MPI_RANKS if name in os.environ), None):
        with suppress(OSError):
            for process in ancestors():
                if _is_daemon(process) or process.name == os.environ.get(TASK) or not has_same(process, name):
                    break
                if (process / "exe").readlink().name.startswith("python"):
                    return True
    return False


def spawn_index() -> int | None:
    """Returns the index that torch.multiprocessing.spawn gave this process, or None if it was started otherwise."""
    if "torch.multiprocessing.spawn" not in sys.modules:
        return None
    process = vars(sys.modules["multiprocessing"].current_process())
    is_spawned = getattr(process.get("_target"), "__module__", "") == "torch.multiprocessing.spawn"
    return next((each for each in process["_args"] if isinstance(each, int)), None) if is_spawned else None


def is_set_outside_mpi(name: str) -> bool:
    """Whether the environment variable was set outside mpirun or srun, and not by a launcher nested inside them."""
    with suppress(OSError):
        for process in ancestors():
            if _is_daemon(process):
                return True
            if not has_same(process, name):
                break
    return False


def ancestors() -> Iterator[Path]:
    """Yields the /proc folders of this process's ancestors, from the parent upwards.

    It never ends normally: it raises OSError past the topmost ancestor, or at one that cannot be read.
    """
    pid = os.getppid()
    while True:
        yield (process := Path(f"/proc/{pid}"))
        pid = int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])


def has_same(process: Path, name: str) -> bool:
    """Whether another process was started with the same value of the environment variable `name` as this one has now.

    process: the other process's folder in /proc. Raises OSError if its environment cannot be read.
    """
    return os.fsencode(f"{name}={os.environ[name]}") in (process / "environ").read_bytes().split(b"\0")


def _is_daemon(process: Path) -> bool:
    return (process / "comm").read_bytes().startswith(_DAEMONS)
