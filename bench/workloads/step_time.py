"""The time of a training step on a slow link, as a multiple of a step that sends nothing. Needs root.

    sudo .venv/bin/python bench/run.py step_time --cases 1gbit:512 100mbit:512

Two emulated hosts train a transformer of 7.1 M parameters with fused AdamW, each with one thread. The methods take
turns in the same two processes, and a turn's time is the slower rank's. "hook" is DDP with the hook and the buckets
that `--codec auto` gives it. The exit code is 1 if a target is missed.

{"schema": "pycoll-step-time/1", "environment", "settings", "results": [{"rate", "tokens", "ms": {method: median}}]}
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from harness import machine, training
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.hosts import bits, require_hosts
from harness.steps import SEQUENCE, WIDTH, encoder, training_step
from harness.targets import Targets
from harness.turns import slowest_in_turns
from torch import nn

import pycoll
import pycoll.torch
from pycoll.training.state.checksums import INTERVAL, Checksums

BOUND, CHECK = "no communication", "replica check"
STEPS = 2  # These are the steps of a turn.


def main() -> None:
    args, targets, results = parse(), Targets(), []
    require_hosts()
    for rate, _, tokens in (case.partition(":") for case in args.cases):
        methods = [BOUND, "dense", "auto"] if rate == "none" else [BOUND, "gloo", "hook", "auto"]
        body = partial(measure, methods, int(tokens), args.rounds)
        ms = training.agreed(training.run(range(2), body, args.timeout, rate))
        results.append({"rate": rate, "tokens": int(tokens), "ms": ms})
        case = f"{rate}, {tokens} tokens"
        print(f"{case}: {ms[BOUND]:.0f} ms;", ", ".join(f"{name} {ms[name] / ms[BOUND]:.2f}" for name in methods[1:]))
        targets.check(f"{case}: replica check, % of a step", 100 * ms[CHECK] / ms[BOUND], most=1)
        if rate == "none":
            targets.check(f"{case}: auto over dense", ms["auto"] / ms["dense"], most=1.02)
        else:
            is_slow = bits(rate) <= 1e8
            targets.check(f"{case}: auto over {BOUND}", ms["auto"] / ms[BOUND], most=1.35 if is_slow else 1.15)
            targets.check(f"{case}: Gloo over the hook", ms["gloo"] / ms["hook"], least=5.5 if is_slow else 1.4)
    environment = machine.summary() | {"torch": torch.__version__}
    save(args.json, "pycoll-step-time/1", environment, settings=settings_of(args), results=results)
    targets.exit()


def measure(methods: list[str], tokens: int, rounds: int, rank: int) -> dict[str, Any]:
    """The milliseconds of a step by each method, and the replica check's share of one."""
    comm = pycoll.init()
    training.start_process_group("gloo")
    models = {method: transformer() for method in methods}
    steps = {method: step_of(method, model, tokens) for method, model in models.items()}
    steps[CHECK] = partial(Checksums().advance, INTERVAL, list(models[BOUND].named_parameters()))
    torch.manual_seed(rank)
    turns = {name: lambda step=step: [step() for _ in range(STEPS)] for name, step in steps.items()}
    ms = {name: 1e3 * np.median(each) / STEPS for name, each in slowest_in_turns(comm, turns, rounds, warmup=2).items()}
    weights = [parameter for method in methods[1:] for parameter in models[method].parameters()]
    if not all(each.isfinite().all() for each in weights):
        raise RuntimeError("a method has diverged")
    return ms | {CHECK: ms[CHECK] / INTERVAL, "weights": training.checksum(weights)}


def transformer() -> nn.Module:
    torch.manual_seed(0)
    return encoder(4)


def step_of(method: str, model: nn.Module, tokens: int) -> Callable[[], None]:
    optimizer: Any = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    if method == "gloo":
        model = nn.parallel.DistributedDataParallel(model)
    elif method == "hook":
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=4)
        model.register_comm_hook(pycoll.torch.state("auto"), pycoll.torch.compress_hook)
    elif method != BOUND:
        codec = None if method == "dense" else method
        optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters(), codec=codec)

    def backward() -> None:
        x = torch.randn(tokens // SEQUENCE, SEQUENCE, WIDTH)
        nn.functional.mse_loss(model(x), x.roll(1, 1)).backward()

    return training_step(optimizer, backward)


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    cases = ["100mbit:512", "1gbit:512", "1gbit:128", "none:512"]
    add("--cases", nargs="+", default=cases, metavar="RATE:TOKENS", help="each link's rate and a rank's batch")
    add("--rounds", type=int, default=7, help="timed turns of each method")
    add("--timeout", type=float, default=900, help="timeout of one case, in seconds")
    return parser.parse_args()
