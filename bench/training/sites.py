"""Two sites of two ranks with 100 Mbit/s and a round trip of 50 ms between them, beside HSDP on Gloo. Needs root.

    sudo .venv/bin/python bench/run.py sites --json out/sites.json
    sudo .venv/bin/python bench/run.py sites --methods "sparseloco sync_every=4" "hsdp codec=int4"

The small GPT of language_model.py is sharded inside each site by FSDP2 with its defaults, block by block. The goal is a
loss within 2 % of where dense training ends. HSDP averages the same gradients as dense training, so Gloo runs only long
enough to measure its pace. The exit code is 1 if a local-step optimizer misses a target or a run fails.
"""

import argparse
import dataclasses

import torch
from gpt.methods import LOCAL, Method
from gpt.text import read
from gpt.training import Task
from harness.command import parser_with_json, say
from harness.document import save
from harness.hosts import require_hosts
from harness.targets import Targets

from .language.plan import DENSE, LR, RECIPE
from .language.report import TOLERANCE, seconds_to
from .language.runs import Result, Run
from .language.sites import CODEC, GLOO, measure


def main() -> None:
    args, text = parse(), read()
    require_hosts()
    torch.set_num_threads(1)  # Ranks are forks of this process, and would lack its threads.
    task = Task(args.width, args.layers, steps=args.steps, every=min(args.every, args.steps), held_out=args.held_out)
    pace = max(1, min(15, task.steps // 2))  # steps to warm up, and as many to measure
    runs = [
        (Run(DENSE, LR, seed=args.seed), task),
        (Run(GLOO, LR, seed=args.seed, link="sites", stop=2 * pace), dataclasses.replace(task, every=pace)),
        *((Run(method, LR, seed=args.seed, link="sites"), task) for method in args.methods),
    ]
    results = [measure(run, text, each, args.deadline) for run, each in runs]
    settings = dataclasses.asdict(task) | {"text": text.name, "digest": text.digest}
    save(args.json, "pycoll-sites/1", settings=settings, runs=results)
    report(task, *results).exit()


def report(task: Task, dense: Result, gloo: Result, *others: Result) -> Targets:
    targets, goal, tokens = Targets(), dense["loss"][-1] * (1 + TOLERANCE), task.batch * task.context
    pace = (gloo["seconds"][1] - gloo["seconds"][0]) / (gloo["tokens"][1] - gloo["tokens"][0])
    theirs = seconds_to(goal, [pace * each for each in dense["tokens"]], dense["loss"])
    say(f"dense on unlimited links: loss {dense['loss'][-1]:.4f} after {task.steps} steps, so the goal is {goal:.4f}")
    say(
        f"HSDP on Gloo: {1e3 * pace * tokens:.0f} ms and {gloo['carried'][-1] / gloo['stop'] / 1e3:.1f} kB from a site "
        f"per step; goal after {theirs:.1f} s (estimated: this pace applied to the dense loss curve)"
    )
    for result in others:
        name, ours = result["method"], seconds_to(goal, result["seconds"], result["loss"])
        seconds, carried = (result[key][-1] / task.steps for key in ("seconds", "carried"))
        say(
            f"{name}: {1e3 * seconds:.0f} ms and {carried / 1e3:.1f} kB from a site per step; goal after {ours:.1f} s; "
            f"final loss {result['loss'][-1]:.4f}"
        )
        if "share" in result:
            targets.check(f"{name}: times as soon as HSDP on Gloo", theirs / ours, least=10)
            targets.check(f"{name}: a rank's share of the state", round(result["share"], 2), most=0.5)
            targets.want(f"{name}: a resumed run has the same bits", result["resumes"])
    return targets


def method(text: str) -> str:
    parsed = Method.parse(text)
    if parsed.name not in (*LOCAL, CODEC) or parsed.inner != "adamw" or parsed.lr:
        raise argparse.ArgumentTypeError(f"wanted one of {', '.join(LOCAL)} and {CODEC}, without inner and lr")
    return text


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    add("--methods", nargs="+", type=method, default=[RECIPE], metavar="METHOD", help="names with keyword arguments")
    add("--width", type=int, default=Task.width, help="embedding size")
    add("--layers", type=int, default=Task.layers, help="number of layers")
    add("--steps", type=int, default=1200, help="number of training steps")
    add("--every", type=int, default=80, help="steps between evaluations")
    add("--held-out", type=int, default=Task.held_out, help="sequences in an evaluation")
    add("--seed", type=int, default=0, help="of the weights and batches")
    add("--deadline", type=float, default=1800, help="timeout of one run, in seconds")
    return parser.parse_args()
