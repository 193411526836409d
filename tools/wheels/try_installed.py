"""Tries the wheel in a fresh environment, whose Python runs this: CUDA, ranks without an MPI, then with each.

It installs these MPIs there, and removes them again. CUDACXX names the nvcc that built the wheel.
"""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

from pycoll import _cuda
from pycoll.cli.run.mpirun import AS_ROOT
from pycoll.runtime.environment.mpi_library import PACKAGES

ROOT = Path(__file__).resolve().parents[2]
CODES = (*(f"sm_{each}.cubin" for each in (70, 75, 80, 90, 100, 120)), "sm_80.ptx")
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


def check_cuda() -> None:
    """Every source file must have code for every architecture, and the runtime must accept the drivers of CUDA 12."""
    cuobjdump = Path(os.environ["CUDACXX"]).with_name("cuobjdump")
    listing = subprocess.check_output([cuobjdump, "--list-elf", "--list-ptx", _cuda.__file__], text=True, timeout=60)
    found = Counter(re.findall(r"sm_\d+\.\w+", listing))
    if set(found) != set(CODES) or len(set(found.values())) > 1:
        sys.exit(f"the CUDA module has {dict(found)}, wanted equally many of {', '.join(CODES)}")
    if _cuda.RUNTIME_VERSION // 1000 != 12:
        sys.exit(f"the CUDA module has runtime {_cuda.RUNTIME_VERSION}, wanted that of CUDA 12")


def benchmark() -> None:
    """The README's, by the environment's own launcher."""
    programs = Path(sys.executable).parent
    line = [programs / "mpiexec", "-n", "2", programs / "pycoll", "bench", "allreduce", "--sizes", "8"]
    env = os.environ | AS_ROOT | {"PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe"}
    subprocess.run(line, check=True, timeout=600, cwd=os.sep, env=env, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    check_cuda()
    ranks("auto", "shm")
    ranks("env", "tcp")
    for package in PACKAGES.values():
        run("pip", "install", "--quiet", "-r", ROOT / "requirements" / f"{package}.txt")
        ranks("mpi", "mpi")
        benchmark()
        run("pip", "uninstall", "--quiet", "--yes", package)
    print(f"Python {sys.version.split()[0]}: shared memory, TCP,", ", ".join([*PACKAGES, *CODES]))
