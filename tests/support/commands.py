"""Runs the command `pycoll`."""

import subprocess
import sys

import pytest

from support.launch import run_command

PYCOLL = [sys.executable, "-m", "pycoll.cli"]
LAUNCHERS = [pytest.param("mpi", marks=pytest.mark.mpi), "env"]


def run(*words: str, timeout: float = 60) -> subprocess.CompletedProcess:
    return run_command([*PYCOLL, "run", *words], timeout)
