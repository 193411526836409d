"""`pycoll doctor`: whether pycoll's JAX and Keras integrations work with the installed versions."""

import os
import subprocess
import sys

from .check import Check, ok, warn
from .check_machine import last_line
from .check_software import PIP, installed

SECONDS = 90
# This probe creates no backend and starts no coordinator, so it opens no connection.
JAX = """
import jax, importlib.metadata, pycoll.jax.replace
assert "pycoll" in importlib.metadata.entry_points(group="jax_plugins").names, "no plugin"
assert pycoll._jax.is_loaded(), "jaxlib has not loaded pycoll's library"
jax.config.update("jax_cpu_collectives_implementation", "mpi")
print("jaxlib loads pycoll's collectives")
"""
KERAS = """
import keras, pycoll.keras.probe
print(f"on {keras.backend.backend()}: {pycoll.keras.probe.check()}")
"""
# A probe is a single process on the CPU, and queries no cloud metadata server.
_PROBE_ENV = {"WORLD_SIZE": "1", "CUDA_VISIBLE_DEVICES": "", "JAX_PLATFORMS": "cpu"}
_PROBE_ENV |= {"TPU_SKIP_MDS_QUERY": "1", "NO_GCE_CHECK": "true"}
_DROPPED_ENV_PREFIXES = (
    "PYCOLL_",
    "RANK",
    "LOCAL_",
    "MASTER_",
    "OMPI_",
    "PMI",
    "SLURM_",
    "MPITRAMPOLINE_",
    "TF_CONFIG",
)


def run_checks() -> list[Check]:
    checks = []
    if version := installed("jax"):
        fix = f"{PIP} 'jax==0.12.*'  # a tested version"
        checks.append(probe("JAX", version, JAX, fix, PYCOLL_REPLACE_JAX="1"))
    if version := installed("keras"):
        fix = f"{PIP} 'keras>=3.10'  # and set KERAS_BACKEND to an installed one of tensorflow, jax and torch"
        checks.append(probe("Keras", version, KERAS, fix))
    return checks


def probe(name: str, version: str, program: str, fix: str, **variables: str) -> Check:
    env = (
        {key: value for key, value in os.environ.items() if not key.startswith(_DROPPED_ENV_PREFIXES)}
        | _PROBE_ENV
        | variables
    )
    try:
        done = subprocess.run([sys.executable, "-c", program], env=env, capture_output=True, text=True, timeout=SECONDS)
    except subprocess.TimeoutExpired:
        return warn(name, f"the probe timed out after {SECONDS} s", "pycoll doctor  # when the machine is less busy")
    if done.returncode:
        return warn(name, f"{version}, but the probe failed: {last_line(done.stderr)}", fix)
    return ok(name, f"{version}, {last_line(done.stdout)}")
