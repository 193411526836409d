"""An MPI's library is found under any name, judged by its ABI, and asked for its network."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.launch import available, check_command, mpi_kind, run_ranks

from pycoll.cli.doctor import check_mpi
from pycoll.cli.run.mpirun import Mpi
from pycoll.runtime.environment import mpi_network

pytestmark = pytest.mark.cold("pycoll")
MOCK = """
#include <string.h>
extern "C" {
int PMPI_Get_library_version(char* text, int* length) { return strcpy(text, VERSION), *length = strlen(text), 0; }
int MPI_Get_library_version(char* text, int* length) { return PMPI_Get_library_version(text, length); }
int MPI_Abi_get_version(int* major, int* minor) { return *major = *minor = ABI, 0; }
int MPI_Initialized(int* flag) { return *flag = 1, 0; }
int MPI_Finalized(int* flag) { return *flag = 0, 0; }
}
"""
PRELUDE = """
import ctypes, os, sys, pycoll
from pycoll.runtime.environment import mpi_library
from pycoll.runtime.environment.mpi_network import describe_mpi
"""
CRAY = "MPI VERSION    : CRAY MPICH version 8.1.25 (ANL base 3.4a2)"


def mock(file: Path, version: str, abi: int = -1, more: str = "") -> str:
    file.parent.mkdir(exist_ok=True)
    line = [shutil.which("c++"), "-shared", "-fPIC", f'-DVERSION="{version}"', f"-DABI={abi}", "-o", file, "-xc++", "-"]
    check_command(line, input=MOCK + more)
    return str(file)


def output_of(code: str) -> str:
    done = check_command([sys.executable, "-c", PRELUDE + code])
    return done.stdout.strip()


@pytest.mark.parametrize("mode", ["RTLD_LOCAL", "RTLD_GLOBAL"])
def test_a_loaded_library_is_found_under_any_name(mode, tmp_path):
    file = mock(tmp_path / "the site's.so", CRAY)
    code = f"ctypes.CDLL({file!r}, os.{mode}); found = mpi_library._find_library(['MPICH']); "
    code += "print(found.file, describe_mpi())"
    assert output_of(code) == f"{file} Cray MPICH 8.1.25"


@pytest.mark.parametrize("name", ["libmpi.so.0", "libmpi_gnu_123.so.12"])
def test_a_library_beside_mpirun_may_have_another_name(name, tmp_path):
    file = mock(tmp_path / "lib" / name, "MVAPICH Version: 4.1")
    shutil.copy(file, tmp_path / "lib/libmpi_abi.so.1")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/mpirun").touch(0o755)
    code = f"sys.prefix = {str(tmp_path)!r}; found = mpi_library._find_library(['MPICH']); print(found.file, found)"
    assert output_of(code) == f"{file} MVAPICH 4.1"


@pytest.mark.parametrize(("symbol", "abi"), [("MPIR_Dup_fn", "MPICH"), ("ompi_mpi_comm_world", "Open MPI"), ("x", "")])
def test_a_library_that_names_no_ancestor_is_judged_by_its_symbols(symbol, abi, tmp_path):
    file = mock(tmp_path / "libmpi.so", "The site's MPI 1.2", more=f"int {symbol};")
    assert output_of(f"print(mpi_library._identify({file!r}).vendor)") == abi


def test_the_doctor_accepts_the_launcher_of_an_old_ancestor():
    assert check_mpi.launcher(Mpi("mpirun", "MPICH", (3, 2, 1))).status == "ok"
    assert check_mpi.launcher(Mpi("mpirun", "unknown", ())).status == "warn"


@pytest.mark.parametrize("way", ["ctypes.CDLL({!r})", "os.environ['PYCOLL_LIBMPI'] = {!r}"])
def test_the_standard_abi_is_refused(way, tmp_path):
    file = mock(tmp_path / "libmpi.so.12", "MPICH Version: 5.0.2", abi=1)
    code = f"{way.format(file)}\ntry: mpi_library.load(None)\nexcept pycoll.TransportError as error: print(error)"
    assert f"{file} has the standard ABI of MPI 5, wanted that of " in output_of(code)


def test_crays_gpu_layer_is_loaded_or_missed(tmp_path):
    file, layer = mock(tmp_path / "libmpi.so.12", CRAY), tmp_path / "gtl" / "lib" / "libmpi_gtl_cuda.so.0"
    given = {"PYCOLL_LIBMPI": file, "MPICH_GPU_SUPPORT_ENABLED": "1", "CRAY_MPICH_ROOTDIR": str(tmp_path)}
    code = f"os.environ |= {given}\ntry: mpi_library.load('MPICH')\nexcept pycoll.TransportError as error: print(error)"
    code = "mpi_library.built_for = lambda: {'MPICH': '4'}\n" + code + "\nprint(open('/proc/self/maps').read())"
    assert "GPU transport layer cannot be loaded" in output_of(code)
    layer.parent.mkdir(parents=True)
    subprocess.run([shutil.which("c++"), "-shared", "-o", layer, "-xc++", "-"], input=b"", check=True, timeout=60)
    said = output_of(code)
    assert "GPU transport layer" not in said and str(layer) in said


def test_an_open_mpi_without_the_tool_interface_gets_a_short_description(tmp_path):
    file = mock(tmp_path / "libmpi.so.40", "Open MPI v9.0.1")
    code = f"print([describe_mpi(), ctypes.CDLL({file!r}) and describe_mpi()])"
    assert output_of(code) == "['', 'Open MPI 9.0.1']"


@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
@pytest.mark.parametrize(("asked", "selected"), [("tcp,self", "tcp"), ("tcp,sm,uct,self", "sm, tcp")])
def test_the_selected_network_is_named(tmp_path, asked, selected):
    script = tmp_path / "rank.py"
    script.write_text(f"{PRELUDE}pycoll.init(30).barrier()\nsys.stdout.write(describe_mpi() + '\\n')")
    env = {"OMPI_MCA_btl": asked, "OMPI_MCA_btl_tcp_if_include": "lo"}
    env |= {"MPIR_CVAR_CH4_NETMOD": "ofi", "FI_PROVIDER": "tcp", "FI_TCP_IFACE": "lo"}
    done = run_ranks(script, 2, "mpi", env=env)
    wanted = rf"Open MPI [\d.]+, ob1 over {selected}" if mpi_kind() == "openmpi" else r"MPICH [\d.]+, ch4:ofi over tcp"
    assert done.ok and re.fullmatch(f"({wanted}\n){{2}}", done.stdout), done


@pytest.mark.parametrize(
    ("network", "is_slow"),
    [
        ("ob1 over sm, tcp", True),
        ("ch4:ofi over tcp;ofi_rxm", True),
        ("ucx without RDMA", True),
        ("ob1 over openib, tcp", False),
        ("ob1 over tcp, uct", False),
        ("ucx with mlx5_0 open", False),
        ("ob1", False),
    ],
)
def test_only_a_network_that_is_known_to_be_slow_counts_as_slow(network, is_slow):
    assert mpi_network.lacks_rdma(f"Some MPI 1.0, {network}") == is_slow
