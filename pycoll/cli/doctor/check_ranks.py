"""`pycoll doctor`: starts two ranks with `pycoll run`, to find out whether launching works on this machine."""

import os
import subprocess
import sys
from collections.abc import Sequence

from ...runtime.environment.launcher import is_launched
from ...runtime.environment.settings import NAMES, REMOVED
from .check import Check, fail, ok
from .check_software import reinstall

SECONDS = 30
PROGRAM = "import numpy, pycoll; assert pycoll.init().allreduce(numpy.ones(1))[0] == 2"


def run_checks() -> list[Check]:
    if is_launched():  # Another launcher has started this process, so the user does not rely on `pycoll run`.
        return []
    if not (why := attempt()):
        return [ok("pycoll run", "two ranks started and completed an all-reduce")]
    return [fail("pycoll run", why, remedy())]


def remedy() -> str:
    """Returns a shell command that should make `pycoll run` work.

    It retries without the user's pycoll variables and then with --launcher env, and otherwise suggests reinstalling.
    """
    settings = [name for name in (*NAMES, *REMOVED) if name in os.environ]
    for without in [[name] for name in settings] + [settings] * (len(settings) > 1):
        if not attempt(without):
            return f"unset {' '.join(without)}"
    return reinstall() if attempt(launcher="env") else "pycoll run --launcher env ..."


def attempt(without: Sequence[str] = (), launcher: str = "auto") -> str:
    """Starts two ranks without the environment variables in `without`, and returns the error, or "" on success."""
    line = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", launcher, "--grace", "1", "-n", "2"]
    line += [sys.executable, "-c", PROGRAM]
    env = {name: value for name, value in os.environ.items() if name not in without}
    try:
        done = subprocess.run(line, env=env, capture_output=True, text=True, timeout=SECONDS)
    except subprocess.TimeoutExpired:
        return f"two ranks timed out after {SECONDS} s"
    if not done.returncode:
        return ""
    errors = [line for line in done.stderr.splitlines() if line.strip(" -")]
    return errors[-1].removeprefix("pycoll run: ") if errors else f"exited with code {done.returncode}"
