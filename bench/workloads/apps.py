"""Whole workloads on single-threaded ranks: pycoll compared with Gloo and with two lower bounds.

    python bench/run.py apps --plot out/apps.png
    python bench/run.py apps --settings shm --workloads ddp_step fsdp_step --runs 1 --seconds 30
    python bench/run.py apps --settings 2x4 --workloads fsdp_step fsdp_bf16_step
    python bench/run.py apps --show out/apps.json --plot out/apps.png

One bound is torch's fake backend, which sends nothing. The other has a barrier for each collective, so it still waits
for the slower rank: what pycoll takes beyond that is its own cost. The two hosts are network namespaces, and need root.
There are two ranks, except that 2x2 and 2x4 run DDP and FSDP2 on two hosts of two and of four.
The status is 1 if a target is missed, a result differs from Gloo's or ranks fail.
"""

import argparse
import os
import sys
import warnings
from pathlib import Path
from typing import Any

from harness import ROOT
from harness.command import exit_on_sigterm, parser_with_json
from harness.document import load
from harness.gloo import KEEP_GLOO

from .plan import SETTINGS, WORKLOADS
from .report import report
from .results import SCHEMA


def parse(words: list[str] | None) -> argparse.Namespace:
    parser = parser_with_json(__doc__, ROOT / "out" / "apps.json")
    add = parser.add_argument
    for option, known in (("--workloads", WORKLOADS), ("--settings", SETTINGS)):
        add(
            option,
            nargs="+",
            choices=known,
            default=list(known),
            metavar="NAME",
            help=f"{', '.join(known)} (default: all)",
        )
    add("--runs", type=int, default=3, help="runs in fresh processes, whose median is reported")
    add("--seconds", type=float, default=12, help="time per workload and run; a third of it over TCP")
    add("--plot", type=Path, metavar="FILE", help="draw the speeds relative to Gloo")
    add("--show", type=Path, metavar="FILE", help="report on this result file instead of measuring")
    arguments = parser.parse_args(words)
    if arguments.runs < 1 or not arguments.seconds >= 0:
        parser.error("--runs must be at least 1, and --seconds at least 0")
    return arguments


def measure(arguments: argparse.Namespace) -> dict[str, Any]:
    exit_on_sigterm()
    # torch and transformers read these variables when they are imported.
    os.environ.update(KEEP_GLOO)
    os.environ.update(OMP_NUM_THREADS="1", TORCH_CPP_LOG_LEVEL="ERROR")
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    warnings.simplefilter("ignore", FutureWarning)
    from . import runs

    if "pycoll" in sys.modules:
        sys.exit("pycoll is imported before the ranks start, so init_process_group would seem faster than it is")
    return runs.measure(arguments)


def main(words: list[str] | None = None) -> None:
    arguments = parse(words)
    if arguments.show:
        try:
            document = load(arguments.show, SCHEMA)
        except (OSError, ValueError) as error:
            sys.exit(f"--show: cannot read {arguments.show}: {error}")
    else:
        document = measure(arguments)
    targets = report(document)
    if arguments.plot and document["results"]:
        from .plot import draw

        draw(document, arguments.plot)
        print(f"plot: {arguments.plot}")
    targets.exit()
