"""Starts JAX's processes in a network namespace that has only loopback, since JAX may call a cloud's addresses."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from support.launch import run_command
from support.namespaces import missing

# Gloo resolves the host name.
ISOLATED = ["unshare", "-n", "-u", "sh", "-ec", 'ip link set lo up; hostname localhost; exec "$@"', "-"]
VARIABLES = {"JAX_PLATFORMS": "cpu", "TPU_SKIP_MDS_QUERY": "1", "NO_GCE_CHECK": "true", "PYCOLL_TIMEOUT": "100"}
VARIABLES |= {"PYTHONPATH": str(Path(__file__).parents[1])}  # A fork server would not have seen pycoll_jax.pth.


def why_not() -> str:
    return missing() if find_spec("jax") else "could not import 'jax'"


def python(*words: object, seconds: float = 300, **variables: str) -> subprocess.CompletedProcess:
    dropped = ("PYCOLL_REPLACE_JAX", "JAX_", "XLA_", "MPITRAMPOLINE_", "PYTHONDONTWRITEBYTECODE")
    env = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    env = {name: value for name, value in env.items() if not name.lower().endswith("_proxy")} | VARIABLES | variables
    command = [*ISOLATED, sys.executable, *map(str, words)]
    return run_command(command, seconds, env=env, stdin=subprocess.DEVNULL)


def run(*words: object, seconds: float = 300, **variables: str) -> subprocess.CompletedProcess:
    """`pycoll run WORDS`."""
    return python("-m", "pycoll.cli", "run", "--quiet", *words, seconds=seconds, **variables)
