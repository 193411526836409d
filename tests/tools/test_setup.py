"""The Makefile names what is missing, recovers from a failed set-up, reuses an installed torch, and sums tests up."""

import os
import shutil
import sys
import venv
from pathlib import Path

import pytest
from support.launch import run_command

ROOT = Path(__file__).parents[2]


def copy_makefiles(folder):
    shutil.copy(ROOT / "Makefile", folder)
    shutil.copytree(ROOT / "tools" / "make", folder / "tools" / "make", dirs_exist_ok=True)


def make_setup(folder, **variables):
    copy_makefiles(folder)
    (folder / "requirements").mkdir(exist_ok=True)
    for name in ("setup", "openmpi"):
        (folder / "requirements" / f"{name}.txt").write_text("pip\n")
    env = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTHONPATH"))}
    line = ["make", ".venv/.stamps/setup", f"PYTHON={sys.executable}", "CMAKE_IS_THERE=yes"]
    return run_command(line, 300, cwd=folder, env=env | variables)


def test_each_missing_prerequisite_is_named(tmp_path):
    (tmp_path / "ensurepip.py").write_text("raise ImportError")
    done = make_setup(tmp_path, CXX="false", PYTHONPATH=str(tmp_path))
    python = "python{}.{}".format(*sys.version_info)
    assert done.returncode and "install g++" in done.stderr and f"install {python}-venv" in done.stderr, done
    assert "-dev" not in done.stderr and not (tmp_path / ".venv").exists()


@pytest.mark.slow
def test_an_environment_without_pip_is_completed(tmp_path):
    venv.create(tmp_path / ".venv", symlinks=True)
    done = make_setup(tmp_path)
    assert done.returncode == 0 and "pip install" not in done.stdout and (tmp_path / ".venv/bin/pip").exists(), done


@pytest.mark.parametrize("stages", ["", "cpp,mpich"])
@pytest.mark.parametrize("failing", ["", "ctest", ".venv/bin/pytest", ".venv-mpich/bin/pytest"])
def test_make_test_shows_stages_and_a_summary_or_else_the_failure(failing, stages, tmp_path):
    copy_makefiles(tmp_path)
    (tmp_path / "build" / "cpp").mkdir(parents=True)
    for program, summary in {
        "ctest": "100% tests passed, 0 tests failed out of 5",
        ".venv/bin/pytest": "==== 7 passed, 1 skipped in 2.00s ====",
        ".venv-mpich/bin/pytest": "==== 3 passed, 9 deselected in 1.00s ====",
    }.items():
        (mock := tmp_path / program).parent.mkdir(parents=True, exist_ok=True)
        mock.write_text(f"#!/bin/sh\necho 'details of {program}'; echo '{summary}'; exit {int(program == failing)}\n")
        mock.chmod(0o755)
    env = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    line = ["make", "-o", "test-build", "test", f"CTEST={tmp_path / 'ctest'}", f"STAGES={stages}"]
    done = run_command(line, cwd=tmp_path, env=env)
    if failing and (stages or "mpich" not in failing):
        assert done.returncode and f"details of {failing}" in done.stdout, done
        return
    assert done.returncode == 0, done
    lines = done.stdout.partition("build/test-python.log")[0].splitlines()
    assert ("This was the short suite" in done.stdout) == (not stages)
    assert sorted(lines[:2]) + lines[2:] == [
        "Running the C++ tests ...",
        "Running the Python tests ...",
        "",
        "C++: 100% tests passed, 0 tests failed out of 5",
        "Python under Open MPI: 7 passed, 1 skipped in 2.00s",
        *(["Python under MPICH: 3 passed in 1.00s"] if stages else []),
    ]


def test_torch_is_reused_with_its_requirements_alone(tmp_path):
    version = "2.16.0+cpu"
    for name, requires in {"torch": "needed>=1", "needed": "absent", "other": ""}.items():
        (info := tmp_path / f"{name}-{version}.dist-info").mkdir()
        (info / "METADATA").write_text(
            f"Name: {name}\nVersion: {version}\n" + f"Requires-Dist: {requires}\n" * bool(requires)
        )
        (info / "RECORD").write_text(f"{name}/__init__.py,,\n{info.name}/METADATA,,\n")
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").touch()
    venv.create(tmp_path / "env", symlinks=True)
    line = [sys.executable, "-S", ROOT / "tools" / "reuse_torch.py", tmp_path / "env"]
    assert run_command(line, env={"PYTHONPATH": str(tmp_path)}).returncode == 0
    python = [tmp_path / "env" / "bin" / "python", "-I", "-c"]
    found = [run_command([*python, f"import {name}"]).returncode == 0 for name in ("torch", "needed", "other")]
    assert found == [True, True, False]
