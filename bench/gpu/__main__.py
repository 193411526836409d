"""Checks the CUDA mock's assumptions on this machine's GPU, then builds, tests and benchmarks pycoll.

    make gpu                                        # or python bench/gpu, which needs nothing but nvcc and Python
    python bench/gpu --seconds 240 --results out    # the files that it writes: DATE-gpu.json and DATE-gpu.md

Both files are rewritten after each result, so an interrupted run keeps what it measured. A step that lacks something,
such as torch, is skipped. Assumptions that fail ("false beliefs") are listed first, and do not stop the run.
The exit code is 1 if a step or an assumption fails. See docs/reference/gpu.md.

Assumptions. Each experiment of beliefs/ runs in its own process. It blocks a stream with a kernel for at most 2 s, and
waits 0.5 s for an event that should occur, or 0.2 s for one that should not.

Kernels are timed with CUDA events, as the median of 15 runs after a warm-up, each with a flushed L2 cache. GB/s counts
only the bytes that must be read and written. "Copy" is a device-to-device cudaMemcpyAsync, counting both directions.
Results are checked against the CPU's or against known values before anything is timed.

Collectives are called back to back for 5 ms before their stream is synchronized. The time is the slowest rank's, as the
median of 15 rounds in which the libraries alternate. pycoll computes means, which cannot overflow, and the others
compute sums. mpi4py copies through pinned memory. For ranks that share a GPU, the HBM bound is the time to read and
write all their arrays once at copy bandwidth. Without MPS, such ranks wait for each other on the host, and the times
include that wait.

JSON: {"schema": "pycoll-gpu/1", "environment", "settings", "steps" ("state", "why"), "beliefs" and "false_beliefs"
("name", "says", "outcome", "seen", "setting"), "results"}. A result has a "value" in "unit", its "share" of the
reference named by "of", the name of its "target" in targets.py, and "reached".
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
