"""pycoll on the MPIs of clusters. `make mpi-test` installs them and runs this file, which CI does not collect.

Each environment of .venvs/mpis has an MPI and a Python of its own, and all but intel-build take pycoll from .venv.
"""

import itertools
import json
import os
import re
import signal
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from support import mpi_levels
from support.starts import RUN_CASES

from pycoll.cli.run.mpirun import AS_ROOT

ROOT = Path(__file__).parents[1]
SECONDS = 90
LOOPBACK = {"OMPI_MCA_btl_tcp_if_include": "lo", "FI_TCP_IFACE": "lo", "UCX_TLS": "sm,self", "I_MPI_HYDRA_IFACE": "lo"}
# Without the last two, Open MPI takes UCX only where there is an adapter.
UCX = {"OMPI_MCA_pml": "ucx", "OMPI_MCA_pml_ucx_tls": "any", "OMPI_MCA_pml_ucx_devices": "any"}
OFI = {"MPIR_CVAR_CH4_NETMOD": "ofi", "I_MPI_FABRICS": "ofi", "FI_PROVIDER": "tcp"}
CASES = (
    *("collectives", "messages", "communicator.asynchronous", "communicator.groups"),
    *("compressed.every_codec_and_count", "compressed.lists_outs_and_works"),
)
SUM = "import numpy, pycoll; comm = pycoll.init(60); print(comm.transport, comm.allreduce(numpy.ones(1))[0])"


@dataclass(frozen=True)
class Site:
    """folder: of the environment. network: a pattern of what the doctor calls it. env: as a module file would set."""

    folder: str
    network: str = ""
    env: dict[str, str] = field(default_factory=dict)

    @property
    def prefix(self) -> Path:
        return ROOT / self.folder

    def run(self, program: str, *words: str | Path, **more: str) -> subprocess.CompletedProcess[str]:
        """A program of the environment, which is not activated. In the checkout, it would import that pycoll."""
        env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        env |= AS_ROOT | LOOPBACK | {"PYCOLL_TEST_QUICK": "1"} | self.env | more
        line = [self.prefix / "bin" / program, *words]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(line, cwd=self.prefix, env=env, text=True, start_new_session=True, **pipes) as process:
            try:
                said = process.communicate(timeout=SECONDS)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGTERM)  # A launcher passes it on to its ranks.
                said = process.communicate(timeout=SECONDS)
        return subprocess.CompletedProcess(line, process.returncode, *said)

    def mpiexec(self, *words: str | Path, **more: str) -> subprocess.CompletedProcess[str]:
        return self.run("mpiexec", "-n", "2", self.prefix / "bin/python", *words, **more)

    def pycoll_run(self, *options: str, code: str, **more: str) -> subprocess.CompletedProcess[str]:
        python = self.prefix / "bin/python"
        return self.run("python", "-m", "pycoll.cli", "run", "-q", *options, python, "-c", code, **more)


SITES = {
    "openmpi4-ob1": Site(".venvs/mpis/openmpi4", r"Open MPI 4\.1\.\d+, ob1 over .*tcp"),
    "openmpi4-ucx": Site(".venvs/mpis/openmpi4", r"Open MPI 4\.1\.\d+, ucx", UCX),
    "openmpi5-ob1": Site(".venv", r"Open MPI 5\S+ ob1 over tcp$", {"OMPI_MCA_btl": "tcp,self"}),
    "openmpi5-ucx": Site(".venv", r"Open MPI 5\S+ ucx", UCX),
    "mpich3": Site(".venvs/mpis/mpich3", r"MPICH 3\.4\S+ ch"),
    "mpich4-ucx": Site(".venvs/mpis/mpich4", r"MPICH 4\S+ ch4:ucx"),
    "mpich4-ofi": Site(".venvs/mpis/mpich4", r"MPICH 4\S+ ch4:ofi over tcp$", OFI),
    "mpich5-ucx": Site(".venv-mpich", r"MPICH 5\S+ ch4:ucx"),
    "mpich5-ofi": Site(".venv-mpich", r"MPICH 5\S+ ch4:ofi over tcp$", OFI),
    "mvapich-ucx": Site(".venvs/mpis/mvapich", r"MVAPICH 4\S+ ch4:ucx"),
    "intel-shm": Site(".venvs/mpis/intel", r"Intel MPI 2021\S+ shm$"),
    "intel-ofi": Site(".venvs/mpis/intel", r"Intel MPI 2021\S+ ofi over tcp$", OFI),
    "intel-build-shm": Site(".venvs/mpis/intel-build", r"Intel MPI 2021\S+ shm$"),
    "intel-build-ofi": Site(".venvs/mpis/intel-build", r"Intel MPI 2021\S+ ofi over tcp$", OFI),
}
on_every_mpi = pytest.mark.parametrize("site", SITES.values(), ids=SITES)


@on_every_mpi
def test_operations_and_a_clean_exit(site: Site) -> None:
    done = site.mpiexec(RUN_CASES, *CASES, PYCOLL_TRANSPORT="mpi")
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert all(re.fullmatch(r"[01] \S+ ok", line) for line in lines), done.stdout  # UCX complains on standard output.
    assert sum(f"{CASES[-1]} ok" in line for line in lines) == 2


@on_every_mpi
def test_pycoll_run_passes_its_settings_on(site: Site) -> None:
    code = f"{SUM}; import os; print(os.environ['WORD'], os.environ['PYCOLL_TIMEOUT'])"
    done = site.pycoll_run("--transport", "mpi", "--timeout", "50", "--env", "WORD=a b", code=code)
    assert (done.returncode, done.stderr) == (0, ""), done
    assert sorted(done.stdout.splitlines()) == ["a b 50", "a b 50", "mpi 2.0", "mpi 2.0"]


@on_every_mpi
def test_pycoll_run_ends_with_the_code_of_a_failed_rank(site: Site) -> None:
    done = site.pycoll_run("--grace", "1", code=f"{SUM}; raise SystemExit(3 * comm.rank)")
    assert done.returncode == 3, done


@on_every_mpi
def test_the_doctor_names_the_network(site: Site) -> None:
    done = site.run("python", "-m", "pycoll.cli", "doctor", "--json")
    checks = {check["name"]: check for check in json.loads(done.stdout)}
    assert re.match(site.network, checks["MPI network"]["found"]), checks
    assert all(checks[name]["status"] == "ok" for name in ("MPI", "MPI transport", "MPI ranks", "pycoll run")), checks


@pytest.mark.parametrize("level", range(3), ids=mpi_levels.LEVELS[:3])
@pytest.mark.parametrize("name", ["openmpi4-ucx", "mpich3", "mpich4-ofi", "mvapich-ucx", "intel-build-ofi"])
def test_a_low_thread_level(name: str, level: int, tmp_path: Path) -> None:
    profiler = mpi_levels.build_profiler(tmp_path)
    done = SITES[name].mpiexec(mpi_levels.WORKER, profiler, str(level), "2", PYCOLL_INTERFACE="lo")
    assert (done.returncode, done.stdout) == (0, "done\ndone\n"), done


def test_the_intel_build_runs_a_module_made_of_intels_header() -> None:
    site = SITES["intel-build-shm"]
    code = "from pycoll.runtime.environment.mpi_library import *; print(built_for(), load(None)[0].__file__)"
    version = re.search(r'MPICH_VERSION +"([\d.]+)', (site.prefix / "include/mpi.h").read_text())[1]
    done = site.run("python", "-c", code)
    assert done.stdout.startswith(f"{ {'MPICH': version} } {site.prefix}/"), done


def test_intel_mpi_places_ranks_as_told(tmp_path: Path) -> None:
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\nwhile [ "${1#-}" != "$1" ]; do shift; done\nexport BY_SSH=$1\nshift\nexec sh -c "$*"\n')
    ssh.chmod(0o755)
    code = f"{SUM}; import os; print('rank', comm.rank, os.environ.get('BY_SSH'))"
    options = ("--transport", "mpi", "-n", "3", "--hosts", "localhost:1,127.0.0.2:2")
    done = SITES["intel-ofi"].pycoll_run(*options, code=code, I_MPI_HYDRA_BOOTSTRAP_EXEC=str(ssh))
    assert done.returncode == 0 and done.stdout.count("mpi 3.0") == 3, done
    assert sorted(re.findall(r"rank (.*)", done.stdout)) == ["0 None", "1 127.0.0.2", "2 127.0.0.2"], done


@pytest.mark.parametrize("name", ["mpich5-ucx", "intel-shm"])
def test_the_standard_abi_is_refused(name: str) -> None:
    site = SITES[name]
    library = str(site.prefix / "lib/libmpi_abi.so.1")
    done = site.mpiexec("-c", SUM, PYCOLL_LIBMPI=library)
    assert done.returncode == 1 and "has the standard ABI of MPI 5" in done.stderr, done
    start = f"import ctypes; mpi = ctypes.CDLL({library!r}); mpi.MPI_Init(None, None)"
    done = site.mpiexec("-c", f"{start}; {SUM}; mpi.MPI_Finalize()")
    assert done.returncode == 0 and done.stdout.count("shm 2.0") == 2, done


STARTS = {
    "pycoll": "import pycoll; comm = pycoll.init(60)",
    "petsc4py": "import petsc4py; petsc4py.init(); from petsc4py import PETSc",
    "h5py": "import h5py; from mpi4py import MPI",
}
USES = """
import sys, numpy as np
vector = PETSc.Vec().createMPI((3, None))
vector.set(comm.rank + 1)
total = comm.allreduce(np.full(100_000, vector.sum()))
with h5py.File(sys.argv[1], "w", driver="mpio", comm=MPI.COMM_WORLD) as file:
    sums = file.create_dataset("sums", (comm.size,), "f8")
    sums[comm.rank] = total[-1]
with h5py.File(sys.argv[1], "r", driver="mpio", comm=MPI.COMM_WORLD) as file:
    assert list(file["sums"]) == [18, 18]
sys.stdout.write(f"{comm.transport}\\n")
"""


@pytest.mark.parametrize("order", list(itertools.permutations(STARTS)), ids="-".join)
def test_beside_petsc_and_hdf5(order: tuple[str, ...], tmp_path: Path) -> None:
    """The vector lives until the interpreter ends, so PETSc still needs MPI then."""
    program = "\n".join(STARTS[name] for name in order) + USES
    site = Site(".venvs/mpis/petsc")
    # pycoll was built outside this environment and would load the system's libstdc++, which may be too old for PETSc.
    done = site.mpiexec("-c", program, tmp_path / "sums.h5", LD_PRELOAD=str(site.prefix / "lib/libstdc++.so.6"))
    assert (done.returncode, done.stdout, done.stderr) == (0, "shm\nshm\n", "")
