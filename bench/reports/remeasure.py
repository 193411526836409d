"""Measures stored results again, by their commands in bench/results/commands.txt. Most need root and an idle machine.

    sudo make bench-systems
    sudo .venv/bin/python bench/run.py remeasure secure scale

The checkout must have no uncommitted changes, so that each file names the commit that ran. Results and logs wait in
out/results until all have run, and an interrupted run resumes from there unless the commit has changed. The exit code
is 1 if a benchmark's was, which may mean a wrong result or a missed speed target; its log says which.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from harness import ROOT, machine
from harness.command import fail, parser_of, say

from reports import index

TIMEOUT = 3600  # seconds for one benchmark


def words_of(name: str, commands: Mapping[str, str]) -> list[str]:
    """Raises ValueError unless the result has one plain command, which takes --json."""
    found = re.fullmatch(r"`((?:\S*python|pycoll run) [^`]+)`", commands.get(name, ""))
    if not found:
        raise ValueError(f"wanted a result with one command in commands.txt, but {name} has {commands.get(name)!r}")
    return shlex.split(found[1])


def run(words: Sequence[str], file: Path) -> int:
    """Writes the result to `file`, and the output and the exit code beside it."""
    status = file.with_suffix(".status")
    if not (file.exists() and status.exists()):
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        with file.with_suffix(".log").open("w") as log:
            # Benchmarks remove their hosts on SIGTERM, which `timeout` sends and subprocess would not.
            command = ["timeout", "--foreground", "-k", "60", str(TIMEOUT), *words, "--json", str(file)]
            done = subprocess.run(command, cwd=ROOT, env=os.environ | {"PATH": path}, stdout=log, stderr=log)
        status.write_text(str(done.returncode))
    return int(status.read_text())


def measure(plan: Mapping[str, Sequence[str]], folder: Path, stored: Path) -> bool:
    """Returns whether all have passed. A benchmark that writes no result leaves the stored one."""
    folder.mkdir(parents=True, exist_ok=True)
    files, have_passed = [], True
    for name, words in plan.items():
        file, begun = folder / f"{name}.json", time.monotonic()
        code = run(words, file)
        fault = "wrote no result" if not file.exists() else f"exited with {code}" if code else ""
        outcome = f"{fault}, see {file.with_suffix('.log')}" if fault else "passed"
        say(f"{name}: {outcome} ({time.monotonic() - begun:.0f} s)")
        files += [file] if file.exists() else []
        have_passed &= not fault
    for file in files:  # An earlier copy would be an uncommitted change for the next benchmark.
        shutil.copy(file, stored)
    return have_passed


def main() -> int:
    parser = parser_of(__doc__)
    parser.add_argument("names", nargs="+", metavar="NAME", help="a file of bench/results, without .json")
    try:
        plan = {name: words_of(name, index.commands()) for name in parser.parse_args().names}
    except ValueError as error:
        fail(str(error))
    if (place := machine.summary())["changed"] or not place["commit"]:
        fail("wanted a git checkout without uncommitted changes; commit or stash them first")
    have_passed = measure(plan, ROOT / "out" / "results" / place["commit"], index.RESULTS)
    say("Now update the pages that link to these files, and the index with `python bench/run.py readme --stored`.")
    return not have_passed
