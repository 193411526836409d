"""`pycoll doctor`: whether pycoll's patches work with the installed torch."""

import json
import os
import subprocess
import sys

from .check import Check, ok, warn
from .check_machine import last_line
from .check_software import PIP, installed

NAME = "torch patches"
SECONDS = 90
# torch is imported first, since conda's needs a newer libstdc++ than the system's, which pycoll's core would load.
PROGRAM = """
import json, os, torch
from pycoll.runtime.torch_internals.probes import PROBES, failure_of
print(json.dumps({name: failure_of(name) for name in PROBES}), flush=True)
os._exit(0)
"""
FIX = f"{PIP} 'torch==2.16.*'  # a tested version; see docs/reference/process.md"


def run_checks() -> list[Check]:
    if not installed("torch"):
        return []
    # With these settings the probes' mock process groups could open connections or write files.
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYCOLL_", "TORCH_DIST"))}
    env["CUDA_VISIBLE_DEVICES"] = ""
    try:
        done = subprocess.run([sys.executable, "-c", PROGRAM], env=env, capture_output=True, text=True, timeout=SECONDS)
        failures = json.loads(last_line(done.stdout))
    except subprocess.TimeoutExpired:
        return [warn(NAME, f"the probes timed out after {SECONDS} s", "pycoll doctor  # when the machine is less busy")]
    except ValueError:
        return [warn(NAME, f"the probes did not finish: {last_line(done.stderr)}", FIX)]
    failed = [warn(f"torch patch: {name}", why, FIX) for name, why in failures.items() if why]
    return failed or [ok(NAME, f"all {len(failures)} probes passed")]
