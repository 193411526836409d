"""Seconds of training until 97 % test accuracy, over slow links: pycoll beside torch DDP over Gloo with its hooks.

    sudo .venv/bin/python bench/run.py time_to_accuracy --json out/accuracy.json --plot out/accuracy.png

Hosts are network namespaces of this machine (tools/hosts), one rank each, so it needs root and iproute2. What is learnt
is in accuracy/task.py, who takes part in accuracy/contestants.py. Contestants take turns within a seed, each with ranks
started anew, from the same weights, with the same batches and schedule. The clock stands still while accuracy is
measured. The table has, for each contestant:

    seconds to 97 %   median over seeds (least–most); × gloo: how many times as fast as dense fp32 over Gloo
    MB, steps         until then: sent by a host, median; taken, least–most
    final accuracy    after all steps: mean (least–most) over seeds
    KB a step         sent by a host's interface, mean over ranks, headers and acknowledgements included
    ms a step         median; compute is a step without communication on all ranks at once, rest what comes on top

A full run takes almost an hour. DDP and pycoll both use one bucket, and the schedule was tuned for dense training. The
steps to the target vary by a fifth between seeds, so a difference of one evaluation is not significant. Local methods
are timed up to each synchronization, and their figures per step are medians over rounds. DiLoCo's learning rate and the
length of a round were tuned on seeds 10 and 11, but one measured seed also influenced the choice of 10 steps. Gloo's
PowerSGD starts at the third step, the earliest that torch allows.

--json FILE keeps every run and is read again: what it has already is not run again, so that a long measurement can be
made in parts (--rates, --seeds, --contestants). {"schema": "pycoll-time-to-accuracy/1", "environment", "settings",
"runs": [{"contestant", "seed", "rate", "hosts", "time", "commit", "parameters", "ranks_agree", "compute_seconds",
"seconds" and "bytes" (from one evaluation to the next), "accuracies"}]}
"""

import argparse
import dataclasses
import fnmatch
import importlib.metadata
import sys
from pathlib import Path
from typing import Any

from harness import machine
from harness.command import parser_of
from harness.document import resume, save
from harness.hosts import RunFailed, require_hosts

from .accuracy import rank
from .accuracy.contestants import CONTESTANTS, Contestant
from .accuracy.plots import draw
from .accuracy.results import SCHEMA, figures_of, merge
from .accuracy.table import table
from .accuracy.task import TARGET, Task

QUICK = Task(steps=4, batch=32, warmup=2, every=2)
QUICK_CONTESTANTS = ("gloo-powersgd-1", "pycoll", "pycoll-topk-1%")


def main() -> None:
    args = parse()
    require_hosts()
    settings = {"task": dataclasses.asdict(args.task), "target": TARGET, "hosts": args.hosts}
    environment = machine.describe() | {
        "versions": {name: importlib.metadata.version(name) for name in ("torch", "numpy")}
    }
    runs = resume(args.json, SCHEMA, settings).get("runs", [])
    failures = measure(args, settings, environment, runs)
    for rate in dict.fromkeys(run["rate"] for run in runs):
        own = [run for run in runs if run["rate"] == rate]
        print("\n" + table(figures_of(own, args.task), f"{args.hosts} hosts, {rate}"))
    if args.plot and runs:
        print(f"\nplot: {args.plot}" if draw(runs, args.plot) else "\nno plot: matplotlib is not installed")
    if failures:
        sys.exit("\n".join(["", "bench/run.py time_to_accuracy: these failed", *failures]))


def measure(
    args: argparse.Namespace, settings: dict[str, Any], environment: dict[str, Any], runs: list[dict[str, Any]]
) -> list[str]:
    """Adds to `runs` what they lack; what failed, and why."""
    there = {(run["contestant"], run["seed"], run["rate"]) for run in runs}
    failures = []
    for rate in args.rates:
        for seed in args.seeds:
            for contestant in args.contestants:
                if (contestant.name, seed, rate) in there:
                    continue
                try:
                    result = rank.measure(contestant, seed, args.task, args.beyond, args.hosts, rate, args.deadline)
                except RunFailed as error:
                    failures.append(f"{rate}, seed {seed}, {contestant.name}: {error}")
                    print(failures[-1].splitlines()[0], flush=True)
                    continue
                show(result)
                merge(runs, result | {"commit": environment["commit"]})
                save(args.json, SCHEMA, environment, settings=settings, runs=runs)
    return failures


def show(result: dict[str, Any]) -> None:
    what = f"{result['rate']}, seed {result['seed']}, {result['contestant']}"
    steps = f"{len(result['seconds'])} evaluations in {sum(result['seconds']):.2f} s of training"
    print(f"{what:40}{steps}, accuracy {result['accuracies'][-1]:.2%}", flush=True)


def parse() -> argparse.Namespace:
    parser = parser_of(__doc__)
    add = parser.add_argument
    add("--rates", type=lambda text: text.split(","), default="100mbit,1gbit", help="comma-separated link rates")
    add("--seeds", type=lambda text: [int(n) for n in text.split(",")], default="0,1,2", help="comma-separated seeds")
    add("--contestants", type=lambda text: text.split(","), default="*", help="names, with wildcards: gloo,pycoll-*")
    add("--hosts", type=int, default=4, help="number of hosts, with one rank each")
    add("--steps", type=int, help=f"number of training steps (default: {Task.steps})")
    add("--beyond", type=int, default=1 << 30, help="stop this many steps after the target accuracy (default: never)")
    add("--deadline", type=float, default=300, help="timeout of one run, in seconds")
    add("--quick", action="store_true", help="smoke test: 2 hosts, 1 seed, 4 steps and 3 methods")
    add("--json", type=Path, metavar="FILE", help="write the results to this file, and resume from it if it exists")
    add("--plot", type=Path, metavar="FILE", help="draw accuracy against time and bytes")
    args = parser.parse_args()
    args.task = Task() if args.steps is None else dataclasses.replace(Task(), steps=args.steps)
    if args.quick:
        args.task, args.hosts, args.rates, args.seeds, args.deadline = QUICK, 2, ["1gbit"], [0], 60
        args.contestants = list(QUICK_CONTESTANTS)
    if args.task.batch % args.hosts or args.task.steps % args.task.every:
        parser.error(f"--hosts must divide {args.task.batch}, --steps be a multiple of {args.task.every}")
    args.contestants = chosen(args.contestants, parser)
    for contestant in args.contestants:
        if args.task.steps % contestant.agree:
            parser.error(
                f"--steps must be a multiple of {contestant.agree}, as ranks of {contestant.name} agree so often"
            )
    return args


def chosen(patterns: list[str], parser: argparse.ArgumentParser) -> list[Contestant]:
    matching = [c for c in CONTESTANTS if any(fnmatch.fnmatch(c.name, pattern) for pattern in patterns)]
    if not matching:
        parser.error(
            f"no contestant is called {','.join(patterns)}; there are {', '.join(c.name for c in CONTESTANTS)}"
        )
    return matching
