"""Runs the command `pycoll`."""

import subprocess
import sys

import pytest

PYCOLL = [sys.executable, "-m", "pycoll.cli"]
LAUNCHERS = [pytest.param("mpi", marks=pytest.mark.mpi), "env"]


def run(*words: str, timeout: float = 60) -> subprocess.CompletedProcess:
    return subprocess.run([*PYCOLL, "run", *words], capture_output=True, text=True, timeout=timeout)
