"""Quantizers, error reset and SparseLoCo on twelve tasks, and quantizers on four stress tasks, beside dense training.

    sudo .venv/bin/python bench/run.py training_suite --json out/training-suite.json

Four further tasks have wide matrices, and compare "lowrank:0.5" with torch's PowerSGD. Two run on 2, 8 and 32 ranks.

It needs root, Debian's wordnet-base, dataset-fashion-mnist and python3-doc, and downloads MiniLM and distilgpt2.
docs/performance/training.md has the method. The exit code is 1 if a target is missed.

{"schema": "pycoll-training-suite/1", "environment", "settings",
 "runs": [{"task", "method", "seed", "loss", "accuracy", "bytes", "payload_bytes"}]}
"""

import argparse
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import torch
from harness import machine
from harness.command import fail, parser_of
from harness.document import load, resume, save
from harness.hosts import require_hosts
from harness.targets import Targets

from .suite.report import LOW_RANK_METHODS, METHODS, SCALING_METHODS, STRESS_METHODS, Report
from .suite.runs import AUTO_CODECS, DENSE, SHORTER, measure
from .suite.tasks import SCALING_TASKS, STRESS_TASKS, TASKS, WIDE_TASKS, reference_of

SCHEMA = "pycoll-training-suite/1"


def main() -> None:
    args, targets = parse(), Targets()
    try:
        report = Report(load(args.show, SCHEMA)["runs"] if args.show else run_all(args))
    except (OSError, ValueError) as error:
        fail(f"{error}")
    print(f"\n{report.table()}\n\nMore steps than a dense run with the same loss:\n\n{report.table_of_steps()}\n")
    report.check(targets)
    targets.exit()


def run_all(args: argparse.Namespace) -> list[dict[str, Any]]:
    """Makes the runs that the result file lacks."""
    require_hosts()
    torch.set_num_threads(1)  # The ranks share the cores.
    settings, environment = {"steps": args.steps}, machine.summary() | {"torch": torch.__version__}
    settings |= {"layout": args.layout} if args.layout else {}
    settings |= {"lr": args.lr} if args.lr else {}
    runs = resume(args.json, SCHEMA, settings).get("runs", [])
    for seed, name, method in product(
        args.seeds, args.tasks, args.methods or dict.fromkeys(METHODS + LOW_RANK_METHODS)
    ):
        if not args.methods and method not in default_methods(name):
            continue
        key = {"task": name, "method": method, "seed": seed}
        if not any(key.items() <= run.items() for run in runs):
            hosts, each = args.layout or (TASKS[name].ranks, 1)
            task = replace(TASKS[name], steps=args.steps or TASKS[name].steps, ranks=hosts * each)
            task = replace(task, lr=args.lr or task.lr)
            runs.append(key | measure(task, method, seed, args.timeout, each))
            print(runs[-1], flush=True)
            save(args.json, SCHEMA, environment, settings=settings, runs=runs)
    return runs


def default_methods(task: str) -> tuple[str, ...]:
    if task in SCALING_TASKS:
        methods = SCALING_METHODS[-2:] if task.startswith("transformer") else SCALING_METHODS  # Its runs are long.
        return (DENSE, SHORTER) * (task == reference_of(task)) + methods
    if task == "recommender":
        return (*LOW_RANK_METHODS, AUTO_CODECS[-1])
    if task == "minilm":
        return METHODS + LOW_RANK_METHODS
    return STRESS_METHODS if task in STRESS_TASKS else LOW_RANK_METHODS if task in WIDE_TASKS else METHODS


def layout(text: str) -> list[int]:
    hosts, each = map(int, text.split("x"))
    if min(hosts, each) < 1:
        raise ValueError(text)
    return [hosts, each]


def parse() -> argparse.Namespace:
    parser = parser_of(__doc__)
    add = parser.add_argument
    add("--tasks", nargs="+", choices=TASKS, default=list(TASKS), metavar="TASK", help="any of %(choices)s")
    add(
        "--methods",
        nargs="+",
        metavar="METHOD",
        help="such as 'error_reset codec=int4' or 'longer codec=auto rate=10mbit'",
    )
    add("--seeds", nargs="+", type=int, default=[0, 1], metavar="SEED", help="seeds of the weights and batches")
    add("--steps", type=int, help="train for this many steps instead of each task's own number")
    add("--lr", type=float, help="train with this learning rate instead of each task's own")
    add("--layout", type=layout, metavar="HOSTSxRANKS", help="such as 2x4, instead of each task's own ranks")
    add("--timeout", type=float, default=3600, help="timeout of one run, in seconds")
    add("--json", type=Path, metavar="FILE", help="write the results to this file, and resume from it if it exists")
    add("--show", type=Path, metavar="FILE", help="report on this result file instead of measuring")
    return parser.parse_args()
