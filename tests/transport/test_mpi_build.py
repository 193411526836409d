"""The build takes an MPI whose header has what the transport needs, whatever version it states."""

import os
import re
import shutil
from pathlib import Path

import pytest
from support.launch import check_command

ROOT = Path(__file__).parents[2]
HEADERS = ROOT / ".venv-mpich/include"
PROJECT = f"""
cmake_minimum_required(VERSION 3.22)
project(search CXX)
set(PYCOLL_MPI ON)
include("{ROOT}/cmake/PycollMpi.cmake")
include("{ROOT}/cmake/PycollMpiCheck.cmake")
message(STATUS "modules: [${{PYCOLL_MPIS}}] [${{PYCOLL_MPI_VERSION_mpich}}]")
"""


@pytest.mark.skipif(not HEADERS.exists(), reason="no MPICH here")
def test_a_header_is_judged_by_compiling_it(tmp_path: Path) -> None:
    headers, mpicc = tmp_path / "the headers", tmp_path / "mpicc"
    shutil.copytree(HEADERS, headers)
    mpicc.write_text(f"#!/bin/sh\necho 'cc -isystem \"{headers}\" -lmpi'\n")
    mpicc.chmod(0o755)
    (tmp_path / "CMakeLists.txt").write_text(PROJECT)
    cmake = shutil.which("cmake", path=f"{ROOT}/.venv/bin:{os.environ['PATH']}")

    def configure_with(pattern: str, replacement: str) -> str:
        for header in HEADERS.glob("mpi*.h"):
            (headers / header.name).write_text(re.sub(pattern, replacement, header.read_text()))
        done = check_command([cmake, "-S", tmp_path, "-B", tmp_path / "build", f"-DPYCOLL_MPICC={mpicc}"])
        return " ".join((done.stdout + done.stderr).split())

    assert "modules: [mpich] [3.4]" in configure_with(r'MPICH_VERSION +".*"', 'MPICH_VERSION "3.4a2"')
    said = configure_with(r"\bMPI_Comm_idup\b", "another_function")
    assert "modules: [] []" in said and re.search(r"lacks what .*MPI_Comm_idup", said), said
    said = configure_with(r"MPICH_(NAME|VERSION)", r"ANOTHER_\1")
    assert "modules: [] []" in said and "the ABI of neither" in said, said
