"""Ranks that an MPI's launcher has started, but whose MPI pycoll cannot load, meet at rank 0 as others do."""

from __future__ import annotations

import os
import sys
import time
import zlib
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import NoReturn

from ..errors import TransportError
from ..logger import log
from . import launcher
from .job import BY_RANK, PORT, Job, find_job, number_in
from .mpi_library import MPICH, OPEN_MPI, built_for
from .settings import Settings, named_mpi_library

_PORTS = range(20000, 29000)  # They lie below torchrun's, and below those that the system assigns.
_GRACE = 15.0  # seconds by which rank 0 may be late with an error that all ranks have


def why_no_mpi(settings: Settings) -> str:
    """ "reason; remedy", or "" if MPI can be used. Raises TransportError instead if the user has asked for MPI."""
    try:
        launcher.load_mpi()
    except TransportError as error:
        why = str(error)
    else:
        return ""
    if settings.transport == "mpi" or (named_mpi_library() and launcher.starting_mpi() in built_for()):
        _fail(why)
    return why.removeprefix("init: ")


def fallback_job(why: str) -> Job:
    """From the launcher's variables. why: of why_no_mpi(). Raises TransportError if the ranks cannot meet."""
    env, by_mpi, rank, size = os.environ, launcher.starting_mpi(), _rank(), launcher.mpi_size()
    if (job := find_job()) and (not by_mpi or (job.launcher == BY_RANK and size in (None, job.size))):
        return job
    if not by_mpi:
        if launcher.mpi4py_size() > 1:
            _fail(f"init: {why}")
        launcher.refuse_to_be_alone()
    if not by_mpi or size == 1:
        return Job(0, 1, "localhost", PORT, "mpirun")
    reason, _, remedy = why.rpartition("; ")
    if rank is None or size is None:
        _fail(
            f"init: the launcher gives no rank or no world size, and {reason}; set RANK, WORLD_SIZE, MASTER_ADDR and "
            f"MASTER_PORT, or {remedy}"
        )
    host, port = env.get("MASTER_ADDR"), PORT
    name = "" if by_mpi == MPICH else env.get("PMIX_NAMESPACE", "")
    option = {OPEN_MPI: " (mpirun -x MASTER_ADDR=HOST)", MPICH: " (mpirun -genv MASTER_ADDR HOST)"}.get(by_mpi, "")
    if env.get("OMPI_COMM_WORLD_LOCAL_SIZE" if by_mpi == OPEN_MPI else "MPI_LOCALNRANKS") == str(size):
        # Two jobs that draw the same port take turns at it, since their names differ.
        name = name or f"mpirun {_launcher_pid()}"
        host, port = host or "localhost", _PORTS[zlib.crc32(os.fsencode(name)) % len(_PORTS)]
        if rank == 0:
            log.info("init: the ranks meet without MPI: %s", why)
    elif not host:
        _fail(
            f"init: ranks on several hosts cannot find each other, because {reason}; set MASTER_ADDR to rank 0's host "
            f"on all ranks{option}, or {remedy}"
        )
    elif rank == 0:  # The user may count on a network that only MPI supports.
        log.warning("init: using TCP between hosts, because %s; to use MPI, %s", reason, remedy)
    return Job(rank, size, host, number_in(env, "MASTER_PORT", port), "mpirun", name)


def _rank() -> int | None:
    names = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK")
    return next((number_in(os.environ, name) for name in names if name in os.environ), None)


def _launcher_pid() -> int:
    """MPICH names no job, but a host's ranks have one nearest ancestor that is neither a rank nor a rank's wrapper."""
    pid = os.getppid()
    with suppress(OSError):
        while b"MPI_LOCALRANKID=" in Path(f"/proc/{pid}/environ").read_bytes():
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return pid


def _fail(sentence: str) -> NoReturn:
    """Raises on every rank. If the program does not catch it, rank 0 alone prints it, and without a traceback."""
    error, previous, is_first = TransportError(sentence), sys.excepthook, not _rank()
    # A library, unlike our module, may be missing on some hosts only, and MPICH's launcher would let them end silently.
    is_first |= MPICH in built_for() and os.environ.get("MPI_LOCALRANKID") == "0"

    def report(kind: type[BaseException], raised: BaseException, trace: TracebackType | None) -> None:
        if raised is not error:
            previous(kind, raised, trace)
        elif is_first or _outlives_rank_0():
            sys.stderr.write(f"pycoll: {sentence}\n")

    sys.excepthook = report
    raise error


def _outlives_rank_0() -> bool:
    """Open MPI kills all ranks when one fails, so the others must let rank 0 speak first.

    A rank that is still alive afterwards has an error that rank 0 has not, such as a variable that was not forwarded.
    """
    # `pycoll run` lets ranks go on, and merges their errors itself.
    if launcher.mpi_launcher() != OPEN_MPI or "PMIX_NAMESPACE" not in os.environ or "PYCOLL_RUN_DIR" in os.environ:
        return False
    time.sleep(_GRACE if os.environ.get("OMPI_COMM_WORLD_LOCAL_RANK") == "0" else 2 * _GRACE)
    return True
