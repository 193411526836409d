"""Checks on this machine's GPU what pycoll believes about CUDA; then builds it, tests it, and measures its speed.

    make gpu                                        # or python bench/gpu, which needs nothing but nvcc and Python
    python bench/gpu --seconds 240 --results out    # the files that it writes: DATE-gpu.json and DATE-gpu.md

Both files are written anew after each figure, so whoever ends the run early keeps what was measured. What a step lacks,
torch for example, is said in the table, and the rest goes on. So it does after a false belief, which stands at the top.
The exit code is 1 if a step failed or a belief is false. docs/gpu.md has more.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(1, str(Path(__file__).resolve().parents[2] / "tests"))

import cuda_stand_in

from gpu.report import KEPT
from gpu.run import Run


def parse(words: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--seconds", type=float, default=480, help="all of it, the build too (%(default)g)")
    add("--results", type=Path, default=KEPT, metavar="FOLDER", help="where both files go (%(default)s)")
    add("--python", metavar="PATH", help="of an environment that has pycoll already: nothing is built")
    add("--steps", default="", metavar="A,B", help="only these, of those in bench/gpu/steps.py")
    add("--stand-in", action="store_true", help="try every step where there is no GPU, with sizes that say no speed")
    return parser.parse_args(words)


def main() -> int:
    arguments = parse()
    if arguments.stand_in == cuda_stand_in.has_gpu():
        sys.exit(
            "--stand-in is for machines without a GPU"
            if arguments.stand_in
            else "there is no NVIDIA GPU here, so nothing can be measured; --stand-in tries the steps without one"
        )
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # which ends the step that is running
    begin = time.monotonic()
    run = Run(arguments)
    run.go(begin + arguments.seconds)
    print(run.report.markdown())
    print(f"{run.report.path}.json, {run.report.path}.md")
    return any(each.state == "failed" for each in run.report.outcomes) or bool(run.report.beliefs("false"))


if __name__ == "__main__":
    sys.exit(main())
