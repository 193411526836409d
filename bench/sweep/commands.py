"""The start of the `pycoll` command, and of a job."""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from harness.launch import AS_ROOT, ONE_THREAD, OPEN_MPI_OPTIONS, OVERSUBSCRIBED, PYCOLL
from harness.turns import take_turns

from pycoll.cli import COMMANDS
from sweep.features import LEAST_TURNS, row_of

OWN = "import numpy, pycoll\ncomm = pycoll.init()\nassert comm.allreduce(numpy.ones(1))[0] == comm.size\n"
MPI4PY = "import numpy\nfrom mpi4py.MPI import COMM_WORLD as comm\nassert comm.allreduce(1) == comm.size\n"


def medians(*commands: Sequence[object]) -> list[float]:
    """Raises CalledProcessError if one fails."""
    variables = os.environ | AS_ROOT | ONE_THREAD | OVERSUBSCRIBED["openmpi"]

    def seconds(command: Sequence[object]) -> float:
        begin = time.perf_counter()
        subprocess.run(list(map(str, command)), check=True, capture_output=True, env=variables, timeout=300)
        return time.perf_counter() - begin

    return [statistics.median(times) for times in take_turns(commands, LEAST_TURNS, seconds, warmup=1).T]


def rows() -> Iterator[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        own, theirs = Path(folder, "own.py"), Path(folder, "theirs.py")
        own.write_text(OWN)
        theirs.write_text(MPI4PY)
        mpirun = [Path(sys.executable).with_name("mpirun"), *OPEN_MPI_OPTIONS]
        for ranks in (2, 5, 50):
            times = medians([*PYCOLL, "run", "-n", ranks, own], [*mpirun, "-n", ranks, sys.executable, theirs])
            yield row_of("`pycoll run` of one sum", "`mpirun` with mpi4py", "ranks", ranks, *times)
    bound, *helps = medians([sys.executable, "-c", "import numpy"], *([*PYCOLL, name, "--help"] for name in COMMANDS))
    yield row_of("the slowest `pycoll COMMAND --help`", "importing NumPy", "command", 1, max(helps), bound)
