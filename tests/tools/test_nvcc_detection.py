"""What PYCOLL_CUDA makes of an nvcc that is missing, broken or too old."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from support.launch import run_command

MODULE = Path(__file__).parents[2] / "cmake" / "PycollNvcc.cmake"
CMAKE = shutil.which("cmake", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")


@pytest.mark.skipif(not CMAKE, reason="needs cmake")
@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("", "there is no nvcc at"),
        ("exit 1", "is not a working nvcc"),
        ("echo release 11.8", "is from CUDA 11.8"),
        ("echo release 12.9", "cannot compile"),
    ],
)
def test_only_auto_builds_without_a_working_nvcc(script, reason, tmp_path):
    nvcc = tmp_path / "nvcc"
    if script:
        nvcc.write_text(f"#!/bin/sh\n{script}\n")
        nvcc.chmod(0o755)
    project = f'cmake_minimum_required(VERSION 3.22)\nproject(test NONE)\ninclude("{MODULE}")\n'
    (tmp_path / "CMakeLists.txt").write_text(project)
    for mode, code, words in (("AUTO", 0, "building without"), ("ON", 1, "Install a CUDA Toolkit")):
        line = [CMAKE, "-S", tmp_path, "-B", tmp_path / "build", f"-DPYCOLL_CUDA={mode}"]
        done = run_command(line, env=os.environ | {"CUDACXX": str(nvcc)})
        said = " ".join((done.stdout + done.stderr).split())
        assert done.returncode == code and reason in said and words in said, said


@pytest.mark.skipif(not CMAKE, reason="needs cmake")
@pytest.mark.parametrize(("driver", "reason"), [("12.4", "cuda-nvcc cuda-version=12.4"), ("13.2", "cannot compile")])
def test_the_driver_must_run_what_pypis_nvcc_builds(driver, reason, tmp_path):
    folder = tmp_path / "nvidia" / "cu13" / "bin"
    folder.mkdir(parents=True)
    for name, line in ("nvcc", "release 13.0"), ("nvidia-smi", f"Driver Version: 1.2   CUDA Version: {driver}"):
        (folder / name).write_text(f"#!/bin/sh\necho {line}\n")
        (folder / name).chmod(0o755)
    project = f'cmake_minimum_required(VERSION 3.22)\nproject(test NONE)\ninclude("{MODULE}")\n'
    (tmp_path / "CMakeLists.txt").write_text(project)
    line = [
        CMAKE,
        "-S",
        tmp_path,
        "-B",
        tmp_path / "build",
        "-DPYCOLL_CUDA=pypi",
        f"-DPython_EXECUTABLE={sys.executable}",
    ]
    done = run_command(line, env=os.environ | {"PYTHONPATH": str(tmp_path), "PATH": f"{folder}:{os.environ['PATH']}"})
    said = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == 1 and reason in said, said
