"""Runs a prepared test file in a process of its own, and keeps its results."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fork_server

from . import HERE, SITE
from .inside import gone, wording
from .listing import Listing
from .preparation import Prepared
from .selection import DOCUMENTATION

PATIENCE = 3600  # Seconds for a file. Each test has the limit that its release gave it.
#: Their programs need their real process id, parent or memory. Later releases mark such tests `cold` themselves.
COLD = "bootstrap cli growth hosts instructions mapreduce_ranks memory mixed_mpi restarts"


@contextlib.contextmanager
def fork_servers(work: Path) -> Iterator[None]:
    """Sets up the environment of all runs, with servers that outlast them."""
    for name in ("PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE"):
        os.environ.pop(name, None)
    os.environ.update(
        OMP_NUM_THREADS="1", PYCOLL_TEST_QUICK="1", HF_HUB_OFFLINE="1", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"
    )
    # Importing joblib briefly makes a semaphore, which a test beside it would take for a leftover in /dev/shm.
    os.environ["JOBLIB_MULTIPROCESSING"] = "0"
    os.environ.update(PYTHONPATH=f"{SITE}{os.pathsep}{HERE / 'inside'}", XDG_CACHE_HOME=str(work / "cache"))
    with fork_server.running("pycoll"), fork_server.running("torch"):
        yield


def read_results(file: Path) -> dict[str, dict[str, Any]]:
    """The last result of each test. One that needs a private name which is gone has the outcome "private"."""
    results = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
    for result in results:
        if result["outcome"] == "failed" and "::" in result["test"] and gone.SIGN in result["text"]:
            result["outcome"] = "private"
    return {result["test"]: result for result in results}


def run(prepared: Prepared, file: Path, results: Path, differences: Listing) -> list[dict[str, Any]]:
    """Runs the tests that `results` does not have as passed or as expected differences. Returns the results of all."""
    name = str(file.relative_to(prepared.folder))
    earlier = read_results(results)
    done = {
        test: result
        for test, result in earlier.items()
        if result["outcome"] in ("passed", "private")
        or (result["outcome"] == "failed" and differences.find(prepared.release, test))
    }
    if name not in done or any(result["outcome"] == "failed" for test, result in earlier.items() if test not in done):
        done.pop(name, None)
        results.parent.mkdir(parents=True, exist_ok=True)
        results.write_text("".join(json.dumps(result) + "\n" for result in done.values()))
        ended = _run_pytest(prepared, file, results, list(done))
        if name not in read_results(results):
            with results.open("a") as lines:
                lines.write(json.dumps({"test": name, "seconds": 0} | ended) + "\n")
    return [each for each in read_results(results).values() if each["test"] != name or each["outcome"] == "failed"]


def _run_pytest(prepared: Prepared, file: Path, results: Path, done: list[str]) -> dict[str, str]:
    """Says whether pytest itself came to its end."""
    marks = "not campaign and not speed and not gpu" + ("" if file.name in DOCUMENTATION else " and not slow")
    has_cold_marks = "cold" in (prepared.folder / "tests" / "conftest.py").read_text()
    is_cold = not has_cold_marks and file.stem.removeprefix("test_") in COLD.split()
    plan = {
        "arguments": [str(file), "-m", marks, "-vv", "--tb=short", "-p", "timeout", "-p", "no:cacheprovider"],
        "done": done,
        "later_blocks": prepared.later_blocks if file.name == "test_docs.py" else [],
        "results": str(results),
        "site": str(SITE),
        "unset": [fork_server.AT_ONCE, *(fork_server.SERVERS.values() if is_cold else ())],
    }
    results.with_suffix(".plan").write_text(json.dumps(plan))
    command = [sys.executable, HERE / "inside" / "one_file.py", results.with_suffix(".plan")]
    env = os.environ | {fork_server.AT_ONCE: "1", wording.PAIRS: str(prepared.folder / "reworded.txt")}
    with results.with_suffix(".log").open("w") as log:
        try:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "timeout": PATIENCE}
            code = subprocess.run(command, cwd=prepared.folder, env=env, **options).returncode
        except subprocess.TimeoutExpired:
            return {"outcome": "failed", "text": f"pytest has not ended in {PATIENCE} s"}
    failed = any(result["outcome"] != "passed" for result in read_results(results).values())
    if code in (0, 5) or (code == 1 and failed):  # It returns 5 if no test was left to run.
        return {"outcome": "passed", "text": ""}
    return {"outcome": "failed", "text": f"pytest ended with {code}\n{results.with_suffix('.log').read_text()}"}
