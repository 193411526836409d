"""Handles worker processes, such as a DataLoader's, that a rank starts by multiprocessing's spawn or forkserver.

Workers inherit the launcher's variables and import the script again, so an init() at the script's top level would wait
for the other ranks. Instead, a worker gets a stand-in that knows its parent's rank, but cannot communicate.
"""

import os
import sys
from contextlib import suppress
from typing import Any, NoReturn

from ..errors import Error
from ..runtime.environment import ancestors, launcher
from ..runtime.environment.job import BY_RANK, find_job

_LOCAL_RANK_VARIABLES = ("LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "SLURM_LOCALID")
_LOCAL_SIZE_VARIABLES = ("LOCAL_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS")


class WorkerView:
    """A worker's stand-in for a communicator, with `rank`, `size` and, if known, `node_rank` and `node_size`."""

    def __init__(self, rank: int, size: int, node_rank: int | None, node_size: int | None) -> None:
        known = {"node_rank": node_rank, "node_size": node_size}
        vars(self).update({name: number for name, number in known.items() if number is not None})
        self.rank, self.size = rank, size

    def close(self) -> None:
        """Does nothing, since only the rank closes its communicator."""

    def __enter__(self) -> WorkerView:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        raise Error(
            f"{name.lstrip('_')}: this process is a worker of rank {self.rank} and cannot communicate; workers "
            "import the script, so its work belongs under `if __name__ == '__main__':`"
        )


_view: WorkerView | None = None


def worker_view() -> Any | None:
    """Returns the WorkerView if this process is a rank's worker in a job of several ranks, else None."""
    global _view
    if launcher.default_group() is not None and not _is_loader_worker():
        return None  # It has made a process group, so it is a rank itself.
    if _view is None and (_is_loader_worker() or (ancestors.is_importing_script() and _parent_has_same_rank())):
        job = find_job()
        is_by_rank = job and job.launcher == BY_RANK and (job.size > 1 or launcher.by_torchrun())
        if launcher.starting_mpi() or (launcher.mpi_launcher() and not is_by_rank):
            rank, size = launcher.mpi_rank(), launcher.mpi_size()
        else:
            rank, size = (job.rank, job.size) if job else (None, None)
        if rank is not None and size is not None and size > 1:
            _view = WorkerView(
                rank,
                size,
                _first_integer_variable(_LOCAL_RANK_VARIABLES),
                _first_integer_variable(_LOCAL_SIZE_VARIABLES),
            )
    return _view


def reduce_for_worker(comm: Any) -> tuple[Any, ...]:
    """Implements Communicator.__reduce__(): the communicator is pickled as a WorkerView.

    Raises TypeError unless multiprocessing is pickling a new worker's arguments, such as a Dataset with a communicator.
    """
    context = sys.modules.get("multiprocessing.context")
    if context is None or context.get_spawning_popen() is None:
        raise TypeError(f"cannot pickle {type(comm).__name__!r} object")
    return WorkerView, (comm.rank, comm.size, comm.node_rank, comm.node_size)


def _first_integer_variable(names: tuple[str, ...]) -> int | None:
    return next((int(os.environ[name]) for name in names if os.environ.get(name, "").isdecimal()), None)


def _is_loader_worker() -> bool:
    data = sys.modules.get("torch.utils.data")
    return data is not None and data.get_worker_info() is not None


def _parent_has_same_rank() -> bool:
    """Returns whether this process has merely inherited its parent's rank.

    False means that the parent gave it a different RANK variable, so it is meant to be a rank and not a worker.
    """
    if "RANK" in os.environ and not launcher.mpi_launcher() and os.environ["RANK"] != os.environ.get("SLURM_PROCID"):
        with suppress(OSError):
            return ancestors.has_same(next(ancestors.ancestors()), "RANK")
    return True
