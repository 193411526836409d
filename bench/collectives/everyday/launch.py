"""Starts the ranks of a setting under an MPI, and the busy process beside them, and collects what they measured."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from harness import machine
from harness.calls import Cell
from harness.hosts import Hosts
from harness.launch import AS_ROOT, ONE_THREAD, OPEN_MPI_OPTIONS, OVERSUBSCRIBED, free_address, python_command
from harness.processes import ProcessTree

from .plan import CORES, Setting

SECONDS_A_CELL = 120.0  # Ranks have deadlines of their own; this one is for a launcher that outlives them.

# It ends by itself when its parent has gone.
BUSY = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"
OVER_TCP = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
BETWEEN_HOSTS = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,sm,tcp"}


@dataclass(frozen=True)
class Mpi:
    """name: "openmpi" or "mpich". folder: the environment that has it.

    Only its launcher and its library are used. Ranks run in this Python, so that all peers meet one build of pycoll.
    """

    name: str
    folder: Path

    @property
    def launcher(self) -> Path:
        return self.folder / "bin" / "mpiexec"

    @property
    def library(self) -> Path:
        return self.folder / "lib" / {"openmpi": "libmpi.so.40", "mpich": "libmpi.so.12"}[self.name]

    def obstacle(self) -> str | None:
        if find_spec("mpi4py") is None:
            return f"mpi4py is not installed beside {sys.executable}"
        missing = [path for path in (self.launcher, self.library) if not path.exists()]
        return f"there is no {missing[0]}; `make bench` installs it" if missing else None

    def variables(self, setting: Setting) -> dict[str, str]:
        """Where it does not run with its defaults."""
        chosen = OVERSUBSCRIBED[self.name] if setting.ranks > len(cores()) else {}
        if setting.hosts > 1:
            return chosen | BETWEEN_HOSTS
        return chosen | (OVER_TCP if setting.transport != "shm" else {})


@dataclass(frozen=True)
class Outcome:
    """results: of the first cells, or of all unless there is a `failure`."""

    versions: dict[str, str]
    results: list[dict[str, Any]]
    failure: str | None


def cores() -> list[int]:
    return machine.cores()[:CORES]


def run(mpi: Mpi, setting: Setting, peers: Sequence[str], cells: Sequence[Cell], seconds: float) -> Outcome:
    """pycoll and the peers in the same processes."""
    order = {"transport": setting.transport, "peers": peers, "cells": cells, "seconds": seconds, "cores": cores()}
    # This Python's pycoll has no module for the other MPI, so there its ranks meet by themselves.
    order["address"] = free_address() if mpi.name == "mpich" else None
    order["hosts"] = setting.hosts
    interface = "eth0" if setting.hosts > 1 else "lo"
    variables = {
        **AS_ROOT,
        **mpi.variables(setting),
        "MPI4PY_LIBMPI": str(mpi.library),
        "GLOO_SOCKET_IFNAME": interface,
        "PYCOLL_INTERFACE": interface,
        **ONE_THREAD,
    }
    with tempfile.TemporaryDirectory(prefix="pycoll-ordinary-") as name, ExitStack() as processes:
        folder = Path(name)
        (folder / "order.json").write_text(json.dumps(order))
        (folder / "answers").touch()
        if setting.busy:
            busy = processes.enter_context(ProcessTree([sys.executable, "-c", BUSY], variables))
            os.sched_setaffinity(busy.pid, cores())
        program = python_command("-m", "mpi4py", "-m", "collectives.everyday.rank", name)
        if setting.hosts > 1:
            hosts = processes.enter_context(Hosts(setting.hosts, setting.rate))
            command = hosts.ranks(mpi.folder, setting.ranks // setting.hosts, program)
        else:
            options = OPEN_MPI_OPTIONS if mpi.name == "openmpi" else ()
            command = [str(mpi.launcher), "-n", str(setting.ranks), *options, *program]
        deadline = (len(cells) + 1) * (SECONDS_A_CELL + seconds * (len(peers) + 1))
        try:
            status = processes.enter_context(ProcessTree(command, variables)).wait(deadline)
            failure = f"{mpi.launcher} ended with status {status}" if status else None
        except subprocess.TimeoutExpired:
            failure = f"{mpi.launcher} did not end within {deadline:.0f} s"
        versions, *results = [json.loads(line) for line in (folder / "answers").read_text().splitlines()] or [{}]
    if len(results) < len(cells):
        cell = cells[len(results)]
        where = f"in {cell.call} of {cell.nbytes} bytes, {cell.arrays}" if versions else "before the first call"
        failure = f"{failure or 'the ranks ended'} {where}"
    return Outcome(versions, results, failure)
