"""Finds the library that pycoll is compared with, which is mpi4py."""

import argparse
import importlib.util
from typing import Any

from ...comm import Communicator
from ...comm.internal import started_by_mpi
from ...errors import InvalidArgument
from ...runtime.messages.agreement import agreement, headline


def find_peer(comm: Communicator, arguments: argparse.Namespace) -> tuple[Any, str]:
    """Returns (mpi4py's world communicator, "") to benchmark against, or (None, reason). Collective.

    The reason is "" unless mpi4py is installed and applicable but fails to load the job's MPI.
    Raises InvalidArgument instead of returning None if the user has passed --peer mpi4py.
    """
    if arguments.peer == "none" or (arguments.peer is None and arguments.format == "nccl-tests"):
        return None, ""
    expected = False
    try:
        # Hosts may differ in what they have installed, and a rank with a peer would wait for those without.
        with agreement(comm, "bench"):
            _check_comparable(comm, arguments)
        expected = True
        with agreement(comm, "bench"):
            world = _load_mpi4py_world(comm.size)
    except InvalidArgument as why:
        if arguments.peer:
            raise InvalidArgument(f"--peer mpi4py: {why}") from None
        return None, str(why) if expected else ""
    return world, ""


def _check_comparable(comm: Communicator, arguments: argparse.Namespace) -> None:
    if importlib.util.find_spec("mpi4py") is None:
        raise InvalidArgument("mpi4py is not installed")
    if arguments.dtype in ("float16", "bfloat16") or arguments.op == "avg":
        raise InvalidArgument(f"MPI has no {'avg' if arguments.op == 'avg' else arguments.dtype}")
    if arguments.device != "cpu":
        raise InvalidArgument(f"wanted arrays in host memory, got --device {arguments.device}")
    if comm.transport == "alone" or not started_by_mpi(comm):
        raise InvalidArgument("ranks were not started by MPI, or pycoll could not load it")


def _load_mpi4py_world(ranks: int) -> Any:
    try:
        from mpi4py import MPI
    except (ImportError, RuntimeError, OSError) as error:
        raise InvalidArgument(f"it cannot be imported with this MPI ({headline(error)})") from None
    if MPI.COMM_WORLD.size != ranks:
        raise InvalidArgument(f"it has loaded another MPI, whose world size is {MPI.COMM_WORLD.size}, not {ranks}")
    return MPI.COMM_WORLD
