"""Handles the case in which mpirun or srun has started a copy of `pycoll run` in each of several tasks."""

import argparse
import os
from pathlib import Path

from ...runtime.environment import ancestors, launcher
from . import slurm
from .lines import say


def passes_task_on(args: argparse.Namespace) -> bool:
    """Returns whether an mpirun started this `pycoll run -n 1`, and its one rank should take its place in that MPI job.

    It returns False if a Python program started this process, since that program may itself be the MPI job's rank.
    """
    is_task = launcher.mpi_launcher() and (launcher.mpi_size() or 1) > 1 and not ancestors.is_child_of_script()
    is_connected = "PMI_FD" not in os.environ or task_descriptors()
    return bool(is_task and is_connected and args.ranks == 1 and not (args.part or args.elastic))


def task_descriptors() -> list[int]:
    """Returns the file descriptors that a rank needs to reach the outer launcher."""
    fd = os.environ.get("PMI_FD", "")
    return [int(fd)] if fd.isdecimal() and Path("/proc/self/fd", fd).is_socket() else []


def warn_of_copies(args: argparse.Namespace, *, is_task: bool) -> None:
    """Warns, in the first task only, that several copies of `pycoll run` are running.

    is_task: the result of passes_task_on().
    """
    if args.part or "PYCOLL_RUN_DIR" in os.environ:
        return
    name, tasks, is_first = "srun", slurm.step_tasks(), os.environ.get("SLURM_PROCID") == "0"
    if os.environ.keys() & {"OMPI_COMM_WORLD_SIZE", "MPI_LOCALNRANKS"}:
        name, tasks, is_first = "mpirun", launcher.mpi_size() or 1, launcher.mpi_rank() == 0
    if tasks > 1 and is_first:
        result = "each runs a job of its own"
        if is_task:
            result = "their ranks are one job for pycoll.init(), but each is alone for torch.distributed"
        say(
            f"{name} has started {tasks} copies of pycoll run, and {result}; "
            f"for one job on all nodes, leave out either {name} or pycoll run"
        )
