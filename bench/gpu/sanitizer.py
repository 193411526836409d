"""compute-sanitizer over the tests of the kernels, in one process: "python -m gpu.sanitizer memcheck", or racecheck."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import cuda_stand_in
from harness import ROOT

from .figures import Figure, fail, say, skip
from .run_tests import OPTIONS

TESTS = ("tests/device/test_cuda.py", "tests/device/test_cuda_reduce.py")
SUMMARY = re.compile(r"(?:ERROR SUMMARY: |RACECHECK SUMMARY: .*\()(\d+) error")
# A call that says "not ready yet", or "enabled already", is no fault of a kernel.
FLAGS = {"memcheck": ["--report-api-errors", "no"]}


def find() -> str | None:
    """Beside nvcc, where images have it and PATH has not."""
    nvcc = shutil.which("nvcc") or "/usr/local/cuda/bin/nvcc"
    folders = [os.environ.get("PATH", ""), str(Path(nvcc).resolve().parent), "/usr/local/cuda/compute-sanitizer"]
    return shutil.which("compute-sanitizer", path=os.pathsep.join(folders))


def main(tool: str) -> None:
    program = find()
    if program is None:
        skip("no compute-sanitizer")
    if not cuda_stand_in.has_gpu():
        skip("a stand-in has no machine code to check")
    tests = [sys.executable, "-m", "pytest", *OPTIONS, "-m", "gpu", *TESTS]
    command = [program, "--tool", tool, "--error-exitcode", "86", *FLAGS.get(tool, []), *tests]
    alone = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ended = subprocess.run(command, cwd=ROOT, env=alone, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(ended.stdout[-20000:])
    judge(tool, ended.stdout, ended.returncode)


def judge(tool: str, said: str, code: int) -> None:
    """What a run of it says of the kernels; the tests may also have failed for reasons of their own."""
    found = SUMMARY.findall(said)
    if not found:
        fail(f"{tool} gave no summary and returned {code}: {(said.strip().splitlines() or ['nothing'])[-1][:200]}")
    errors = sum(map(int, found))
    say(Figure(f"{tool} of the kernels", errors, "errors"))
    if errors:
        first = next((line for line in said.splitlines() if re.search("Invalid|Race|hazard|Error:", line)), "")
        fail(f"{errors} errors; {first.strip('= ')[:200]}")
    if code:
        fail(f"{tool} found nothing, but the tests returned {code}")


if __name__ == "__main__":
    main(sys.argv[1])
