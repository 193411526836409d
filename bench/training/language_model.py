"""A small GPT with AdamW: held-out loss against tokens, bytes and seconds, beside DDP on Gloo. Needs root.

    sudo .venv/bin/python bench/run.py language_model --json out/language-model.json --plots out

Hosts are network namespaces of this machine, a rank each. language/plan.py has the runs, and
docs/performance/training.md the method. The exit code is 1 if a target is missed or a run fails.

--json FILE keeps every run and is read again, so that the benchmark can be made in --parts.
{"schema": "pycoll-language-model/1", "environment", "settings", "runs": [the fields of Run, "commit", those of Curve]}
"""

import argparse
import dataclasses
import json
from pathlib import Path
from typing import Any

import torch
from gpt.text import read
from gpt.training import Task
from harness import machine
from harness.command import fail, parser_of
from harness.document import resume, write
from harness.hosts import RunFailed, require_hosts
from harness.targets import Targets

from .language.plan import LR, PARTS, QUICK
from .language.report import Report
from .language.runs import Run, measure

SCHEMA = "pycoll-language-model/1"
QUICK_TASK = Task(width=32, layers=1, context=16, batch=4, steps=16, every=8, held_out=8)


def main() -> None:
    args, targets = parse(), Targets()
    try:
        document = json.loads(args.show.read_text()) if args.show else run_all(args, targets)
    except (OSError, ValueError) as error:
        fail(f"{error}")
    report, settings = Report(document["runs"]), document["settings"]
    print(f"\n{report.table()}\n\n{report.frontier_table()}\n")
    report.check(targets)
    if args.plots:
        title = f"A GPT of {settings['parameters'] / 1e6:.2f} M parameters, AdamW, {settings['text']}"
        report.draw(title, args.plots)
    targets.exit()


def run_all(args: argparse.Namespace, targets: Targets) -> dict[str, Any]:
    """Makes the runs that the file lacks."""
    require_hosts()
    torch.set_num_threads(1)  # Ranks are forks of this process, and would lack its threads.
    text, task = read(args.text), args.task
    parameters = sum(parameter.numel() for parameter in task.model(0).parameters())
    settings = {**dataclasses.asdict(task), "parameters": parameters, "text": text.name, "digest": text.digest}
    document: dict[str, Any] = {"schema": SCHEMA, "environment": machine.summary() | {"torch": torch.__version__}}
    document |= {"settings": settings, "runs": []}
    document = resume(args.json, SCHEMA, settings) or document
    for run in args.runs:
        if run in map(Run.of, document["runs"]):
            continue
        try:
            result = measure(run, text, task, args.deadline)
        except RunFailed as error:
            targets.want(f"{run}: {error}", False)
            continue
        print(f"{run}: loss {result['loss'][-1]:.4f} after {result['seconds'][-1]:.1f} s", flush=True)
        document["runs"].append(result)
        if args.json:
            write(args.json, document)
    return document


def parse() -> argparse.Namespace:
    parser = parser_of(__doc__)
    add = parser.add_argument
    add(
        "--parts",
        nargs="+",
        choices=PARTS,
        default=list(PARTS),
        metavar="PART",
        help="any of %(choices)s (default: all)",
    )
    add(
        "--methods", nargs="+", metavar="METHOD", help="run these on four ranks instead, such as 'sparseloco decay=0.8'"
    )
    add("--text", type=Path, metavar="PATH", help="training text, a file or folder (default: Python's docs or library)")
    for name, text in (("width", "embedding size"), ("layers", "number of layers"), ("context", "tokens per sequence")):
        add(f"--{name}", type=int, default=getattr(Task, name), help=text)
    add("--steps", type=int, default=Task.steps, help="number of training steps")
    add("--deadline", type=float, default=3600, help="timeout of one run, in seconds")
    add("--quick", action="store_true", help="smoke test: a few steps of a few methods on two hosts")
    add("--json", type=Path, metavar="FILE", help="write the results to this file, and resume from it if it exists")
    add("--show", type=Path, metavar="FILE", help="report on this result file instead of measuring")
    add("--plots", type=Path, metavar="FOLDER", help="draw the plots into this folder")
    args = parser.parse_args()
    args.task = Task(args.width, args.layers, args.context, steps=args.steps)
    args.runs = [Run(method, LR) for method in args.methods or ()] or [run for p in args.parts for run in PARTS[p]]
    if args.quick:
        args.task, args.runs = QUICK_TASK, QUICK
    return args
