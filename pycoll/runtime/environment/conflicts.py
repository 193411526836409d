"""Warns when nested launchers, or a launcher and torch's default group, disagree on the rank or the world size.

situation                                                               pycoll uses
the inner job has fewer ranks than the MPI launcher has tasks           the inner job
the default group has only some ranks of plain srun, or of WORLD_SIZE   the default group
unknown nesting, and WORLD_SIZE is above 1 and not MPI's size           RANK and WORLD_SIZE
unknown nesting, and the variables give another order or a size of 1    MPI
the default group has some ranks of torchrun or MPI, or another order   the launcher's ranks
init() without a launcher, before the default group exists              a world of one rank
"""

import os
from functools import cache

from ...base.logger import counted, log
from ...errors import TransportError
from . import ancestors, launcher
from .job import BY_RANK, find_job

_REMEDY = "call init() after init_process_group(), or set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT in each process"


def refuse_shared_rank() -> None:
    """Raises TransportError if children of torch.multiprocessing.spawn would share their parent's MPI or Slurm rank."""
    job = find_job()
    size = launcher.mpi_size() if launcher.mpi_launcher() else job and job.size
    if (size or 1) > 1 and not (job and job.launcher == BY_RANK) and (index := ancestors.spawn_index()):
        raise TransportError(
            f"init: process {index} of torch.multiprocessing.spawn has only its parent's rank among {size}, wanted a "
            f"rank of its own; {_REMEDY}"
        )


def report_launchers(rank: int, size: int) -> None:
    """Warns if nested or conflicting launchers disagree with the rank and size that this process has taken."""
    job, by_mpi = find_job(), launcher.mpi_launcher()
    if size == 1 and launcher.default_group() is None and ancestors.spawn_index() == 1:
        _warn_once(f"each process of torch.multiprocessing.spawn is rank 0 of 1; for one job, {_REMEDY}")
    elif by_mpi and (inner := launcher.inner_launcher()):
        outer = launcher.mpi_size()
        # A job that spans all tasks is the usual reason to nest launchers. A smaller one may be a mistake.
        is_certain = launcher.by_torchrun() or launcher.group_is_innermost() or ancestors.is_child_of_script()
        if rank == 0 and not (is_certain and outer is not None and size >= outer):
            these = f"these {size} ranks" if size > 1 else "this rank alone"
            _warn_once(f"ignoring the environment variables of {by_mpi}, because {inner} started {these}")
    elif by_mpi and ancestors.TASK in os.environ:
        return  # `pycoll run` has said it.
    elif by_mpi and job and job.launcher == BY_RANK and (size == job.size or rank == 0):
        _report_difference((rank, size), (job.rank, job.size), f"{BY_RANK} say", f"using the ranks of {by_mpi}")
    elif not by_mpi and job and rank == 0 and size < job.size and launcher.default_group() is not None:
        _report_difference((0, size), (0, job.size), "the launcher has started", "using torch's default group")


def report_group(rank: int, size: int) -> None:
    """Warns if torch's default group has another rank or size than a pycoll world that was not created from it."""
    if (dist := launcher.torch_group()) and (size == dist.get_world_size() or dist.get_rank() == 0):
        choice = "keeping the launcher's ranks" if size > 1 else "staying alone, since init() came before that group"
        _report_difference((rank, size), (dist.get_rank(), dist.get_world_size()), "torch's default group has", choice)


def _report_difference(own: tuple[int, int], other: tuple[int, int], source: str, choice: str) -> None:
    """Warns if pycoll's (rank, size) pair `own` differs from `other`.

    If only the rank order differs, only the ranks whose numbers differ can notice.

    source: the words of the warning that say where `other` comes from.
    choice: the words that say what pycoll does about the difference.
    """
    if own[1] != other[1]:
        _warn_once(f"pycoll has {counted(own[1], 'rank')}, but {source} {other[1]}; {choice}")
    elif own[0] > other[0]:
        _warn_once(f"this is rank {own[0]} of {own[1]}, but {source} rank {other[0]} here; {choice}")


@cache
def _warn_once(message: str) -> None:
    log.warning("init: %s", message)
