"""Decides whether the child of a process that mpirun or srun started (a "task") may initialize MPI in its place.

A task can initialize MPI only once: a second attempt may hang, under any MPI. Scripts fork to run trials or retries one
after another, so a forked child leaves a marker file, which tells the task's later processes not to use MPI.

The child needs the task's connection to the launcher. Unless PYCOLL_TRANSPORT is mpi, torchrun must also have no
--max-restarts, and the parent must not have loaded MPI. A fork under `pycoll run` gets no MPI with --ulfm off or
--transport tcp, or if MPICH spans several hosts.
"""

import os
from contextlib import suppress
from pathlib import Path

from . import ancestors, launcher


def can_start_mpi(transport: str) -> bool:
    """Whether this child process may initialize MPI in place of the process that mpirun or srun started.

    It may not if its parent or a restarted process might also do so. transport: the value of PYCOLL_TRANSPORT.
    """
    env = os.environ
    if is_used_up() or env.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0":
        return False
    # A fork may be terminated before it finalizes MPI, as a pool's workers are, and that must not abort the job.
    if ancestors.is_fork() and not (transport != "tcp" and _marker_file() and launcher.tolerates_failures()):
        return False
    if lacks_pmi() or not any(name.startswith(("PMI_FD", "PMIX_SERVER_URI")) for name in env):
        return False
    with suppress(OSError):
        return b"/libmpi" not in (next(ancestors.ancestors()) / "maps").read_bytes()
    return False


def lacks_pmi() -> bool:
    """Whether this is a child process that cannot use its task's PMI connection, by which MPICH reaches the launcher.

    PMIx has an address, but PMI only a file descriptor. In a child that has not inherited it, MPICH would write to
    whichever file has that number.
    """
    if not (fd := os.environ.get("PMI_FD")) or launcher.is_mpi_running() or not ancestors.is_child_of_script():
        return False
    # MPICH finalizes PMI in a C exit handler, which a fork does not run. mpirun would then kill all tasks when the
    # first one exits, and might still return 0.
    if ancestors.is_fork() and not launcher.tolerates_failures():
        return True
    with suppress(OSError):
        parents = next(ancestors.ancestors()) / "fd" / fd
        return not (parents.is_socket() and parents.samefile(f"/proc/self/fd/{fd}"))
    return True


def mark_used() -> None:
    """If this process is a fork, leaves a marker file that tells later processes of its MPI rank not to use MPI.

    Call it just before initializing MPI.
    """
    if ancestors.is_fork() and (file := _marker_file()):
        file.touch()


def is_used_up() -> bool:
    """Whether another process of this MPI task has already initialized MPI, so that this process must not."""
    return not launcher.is_mpi_running() and (file := _marker_file()) is not None and file.exists()


def _marker_file() -> Path | None:
    """Returns the path of the file that marks this MPI rank as initialized, or None if there is no folder for it.

    The folder is one that the launcher removes when the job ends.
    """
    folder = os.environ.get("PMIX_SERVER_TMPDIR") or os.environ.get("PYCOLL_RUN_DIR", "")
    name = f"pycoll-mpi.{os.environ.get('PMIX_NAMESPACE', '')}.{launcher.mpi_rank()}"
    return Path(folder, name) if os.access(folder, os.W_OK) else None
