"""A small GPT with AdamW: held-out loss against tokens, bytes and seconds, beside DDP on Gloo. Needs root.

    sudo .venv/bin/python bench/language_model.py --json out/language-model.json --plots out

Hosts are network namespaces of this machine, a rank each. language/plan.py has the runs, and
docs/performance/language-models.md the method. The exit code is 1 if a target is missed or a run fails.

--json FILE keeps every run and is read again, so that the benchmark can be made in --parts.
{"schema": "pycoll-language-model/1", "environment", "settings", "runs": [the fields of Run, "commit", those of Curve]}
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import sys
from pathlib import Path
from typing import Any

import language  # noqa: F401 (It makes the examples and the hosts importable.)

# isort: split
import torch
from document import environment, write
from gpt.text import read
from gpt.training import Task
from hosts import missing
from language.plan import LR, PARTS, QUICK
from language.report import Report
from language.runs import Run, RunFailed, measure
from targets import Targets

SCHEMA = "pycoll-language-model/1"
QUICK_TASK = Task(width=32, layers=1, context=16, batch=4, steps=16, every=8, held_out=8)


def main() -> None:
    args, targets = parse(), Targets()
    try:
        document = json.loads(args.show.read_text()) if args.show else run_all(args, targets)
    except (OSError, ValueError) as error:
        sys.exit(f"bench/language_model.py: {error}")
    report, settings = Report(document["runs"]), document["settings"]
    print(f"\n{report.table()}\n\n{report.frontier_table()}\n")
    report.check(targets)
    if args.plots:
        title = f"A GPT of {settings['parameters'] / 1e6:.2f} M parameters, AdamW, {settings['text']}"
        report.draw(title, args.plots)
    targets.exit()


def run_all(args: argparse.Namespace, targets: Targets) -> dict[str, Any]:
    """Makes the runs that the file lacks."""
    if why := missing():
        raise ValueError(why)
    torch.set_num_threads(1)  # Ranks are forks of this process, and would lack its threads.
    text, task = read(args.text), args.task
    parameters = sum(parameter.numel() for parameter in task.model(0).parameters())
    settings = {**dataclasses.asdict(task), "parameters": parameters, "text": text.name, "digest": text.digest}
    document: dict[str, Any] = {"schema": SCHEMA, "environment": environment() | {"torch": torch.__version__}}
    document |= {"settings": settings, "runs": []}
    if args.json and args.json.exists():
        document = json.loads(args.json.read_text())
        if (found := document.get("settings")) != settings:
            raise ValueError(f"{args.json} has runs with the settings {found}, wanted {settings}")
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
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS), metavar="PART", help=f"of {', '.join(PARTS)} (all)")
    add("--methods", nargs="+", metavar="METHOD", help='in place of the parts: "sparseloco decay=0.8", on four ranks')
    add("--text", type=Path, metavar="PATH", help="a file or a folder (Python's documentation, or else its library)")
    for name in ("width", "layers", "context", "steps"):
        add(f"--{name}", type=int, default=getattr(Task, name), help=f"({getattr(Task, name)})")
    add("--deadline", type=float, default=3600, help="seconds for one run (3600)")
    add("--quick", action="store_true", help="a few steps of a method of each kind, on two hosts: does it work?")
    add("--json", type=Path, metavar="FILE", help="keep results there, and go on from what it has")
    add("--show", type=Path, metavar="FILE", help="run nothing, and report on this file")
    add("--plots", type=Path, metavar="FOLDER", help="draw the losses and the frontier")
    args = parser.parse_args()
    args.task = Task(args.width, args.layers, args.context, steps=args.steps)
    args.runs = [Run(method, LR) for method in args.methods or ()] or [run for p in args.parts for run in PARTS[p]]
    if args.quick:
        args.task, args.runs = QUICK_TASK, QUICK
    return args


if __name__ == "__main__":
    main()
