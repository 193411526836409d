"""Checks the CUDA mock's assumptions on this machine's GPU, then builds, tests and benchmarks pycoll.

    make gpu                                        # or python bench/gpu, which needs nothing but nvcc and Python
    python bench/gpu --seconds 240 --results out    # the files that it writes: DATE-gpu.json and DATE-gpu.md

Both files are rewritten after each result, so an interrupted run keeps what it measured. A step that lacks something,
such as torch, is skipped. Assumptions that fail ("false beliefs") are listed first, and do not stop the run.
The exit code is 1 if a step or an assumption fails. See docs/reference/gpu.md.
"""

import argparse
import sys
import time
from pathlib import Path

# Python puts only bench/gpu on the path when it runs this folder. The harness adds the rest.
if not __package__:
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.command import exit_on_sigterm, parser_of

# isort: split
import cuda_stand_in

from gpu.report import KEPT
from gpu.run import Run
from gpu.steps import seconds_for_all
from gpu.supported import why_unsupported


def parse(words: list[str] | None = None) -> argparse.Namespace:
    parser = parser_of(__doc__)
    add = parser.add_argument
    add("--seconds", type=float, default=seconds_for_all(), help="time limit, including the build")
    add("--results", type=Path, default=KEPT, metavar="FOLDER", help="folder for both result files")
    add("--python", metavar="PATH", help="skip the build, and use this Python, which has pycoll")
    add("--steps", default="", metavar="A,B", help="run only these steps of bench/gpu/steps.py")
    add("--stand-in", action="store_true", help="smoke test on the CUDA mock, without a GPU")
    return parser.parse_args(words)


def main() -> int:
    arguments = parse()
    if arguments.stand_in == cuda_stand_in.has_gpu():
        sys.exit(
            "--stand-in is for machines without a GPU"
            if arguments.stand_in
            else "there is no NVIDIA GPU here, so nothing can be measured; --stand-in tries the steps without one"
        )
    if not arguments.stand_in and (why := why_unsupported()):
        sys.exit(why)
    exit_on_sigterm()
    begin = time.monotonic()
    run = Run(arguments)
    run.go(begin + arguments.seconds)
    print(run.report.markdown())
    print(f"{run.report.path}.json, {run.report.path}.md")
    return any(each.state == "failed" for each in run.report.outcomes) or bool(run.report.beliefs("false"))


if __name__ == "__main__":
    sys.exit(main())
