"""Command lines and environment variables that start ranks."""

import os
import sys
from pathlib import Path

from . import BENCH

PYCOLL = [sys.executable, "-m", "pycoll.cli"]
ONE_THREAD = {"OMP_NUM_THREADS": "1"}
AS_ROOT = {f"{prefix}_ALLOW_RUN_AS_ROOT{confirm}": "1" for prefix in ("OMPI", "PRTE") for confirm in ("", "_CONFIRM")}
# Ranks that need a core of their own bind themselves, in the same way for every library.
OPEN_MPI_OPTIONS = ("--map-by", ":OVERSUBSCRIBE", "--bind-to", "none")
# With more ranks than cores, an MPI that spins takes a time slice for each step. MPICH does so even when it yields,
# so it is made to sleep after every poll that finds nothing.
OVERSUBSCRIBED = {
    "openmpi": {"OMPI_MCA_mpi_yield_when_idle": "1"},
    "mpich": {"MPIR_CVAR_CH4_PROGRESS_THROTTLE": "1", "MPIR_CVAR_CH4_PROGRESS_THROTTLE_NO_PROGRESS_COUNT": "1"},
}


def python_command(*arguments: object, python: str | Path = sys.executable) -> list[str]:
    """The command `python ARGUMENTS` with bench/ importable, also where a launcher passes on no variables."""
    path = os.pathsep.join(filter(None, [str(BENCH), os.environ.get("PYTHONPATH")]))
    return ["env", f"PYTHONPATH={path}", str(python), *map(str, arguments)]


def rank_command(program: str, *arguments: object, python: str | Path = sys.executable) -> list[str]:
    """Runs a file of bench/ by its path: with -m, a checkout's pycoll/ would hide the installed package."""
    return python_command(BENCH / program, *arguments, python=python)


def rank_variables(rank: int, size: int, port: int, master: str = "127.0.0.1") -> dict[str, str]:
    """The variables by which torchrun tells a process its rank and the rendezvous."""
    return {"RANK": str(rank), "WORLD_SIZE": str(size), "MASTER_ADDR": master, "MASTER_PORT": str(port)}


def free_port() -> int:
    from pycoll.runtime.control import sockets

    return sockets.free_port()


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"
