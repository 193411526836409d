"""Tries the pycoll of a fresh environment, whose Python runs this: without an MPI, then with each that it is built for.

It installs these MPIs there, and removes them again.
"""

import os
import subprocess
import sys
from pathlib import Path

from pycoll.environment.mpi_library import PACKAGES, built_for

ROOT = Path(__file__).resolve().parents[2]
RANK = """
import sys, numpy, pycoll, pycoll.mapreduce
comm = pycoll.init(timeout=30)
assert (comm.size, comm.transport) == (4, sys.argv[1]), comm
assert (comm.allreduce(numpy.full(100_000, comm.rank), wait=False).result() == 6).all()
counts = pycoll.mapreduce.run(range(10), lambda i: [(i % 2, 1)], "sum")
assert sorted(sum(comm.allgather_object(list(counts)), [])) == [(0, 20), (1, 20)]
try:  # an exception's way through all shared objects
    comm.allreduce(numpy.ones(1 + comm.rank), wait=False).wait()
except pycoll.MismatchError as error:
    assert "f64[4]" in str(error), error
else:
    sys.exit("ranks disagreed, and nobody raised")
"""


def run(*words: object) -> None:
    subprocess.run([sys.executable, "-m", *map(str, words)], check=True, timeout=600, cwd=os.sep)


def ranks(launcher: str, transport: str) -> None:
    how = ["--launcher", launcher, "--transport", transport]
    run("pycoll.cli", "run", "-n", 4, *how, sys.executable, "-c", RANK, transport)


if __name__ == "__main__":
    ranks("auto", "shm")
    ranks("env", "tcp")
    for vendor in built_for():
        run("pip", "install", "--quiet", "-r", ROOT / "requirements" / f"{PACKAGES[vendor]}.txt")
        ranks("mpi", "mpi")
        run("pip", "uninstall", "--quiet", "--yes", PACKAGES[vendor])
    print(f"Python {sys.version.split()[0]}: shared memory, TCP,", ", ".join(built_for()) or "no MPI")
