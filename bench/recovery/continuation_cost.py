"""Overhead of on_failure="continue" for a training step and an all-reduce when no rank fails.

    pycoll run -n 2 bench/run.py continuation_cost --json out.json

Two equal models take a step in turn, so that both see the same machine. Printed are medians of milliseconds, and the
median of the ratios of steps that follow each other, with its 95 % interval.

JSON: {"schema": "pycoll-continuation-cost/1", "environment", "settings", "results": [{"what", "plain_ms", "ms",
"ratio", "interval"}]}
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.steps import training_step
from harness.turns import slowest_in_turns

import pycoll
from pycoll.comm.continuing import ContinuingCommunicator


def training(comm: pycoll.Communicator, kind: Any, width: int, samples: int, on_failure: Any) -> Callable[[], None]:
    """A step of a network with about 3 * width^2 parameters. kind: DistributedOptimizer or ShardedOptimizer."""
    torch.manual_seed(0)
    layers = [torch.nn.Linear(width, width) for _ in range(3)]
    model = torch.nn.Sequential(layers[0], torch.nn.ReLU(), layers[1], torch.nn.ReLU(), layers[2])
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    optimizer = kind(inner, model.named_parameters(), comm, on_failure=on_failure)
    x = torch.randn(samples, width)
    return training_step(optimizer, lambda: model(x).square().mean().backward())


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--width", type=int, default=1024, help="width of each layer")
    parser.add_argument("--samples", type=int, default=256, help="batch size per rank")
    parser.add_argument("--turns", type=int, default=200, help="number of timed pairs of steps")
    args = parser.parse_args()
    torch.set_num_threads(1)
    with pycoll.init() as comm:
        going = ContinuingCommunicator(comm.dup())
        acts: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
            f"a step of {3 * args.width**2 / 1e6:.1f} M parameters, {kind.__name__}": (
                training(comm, kind, args.width, args.samples, "raise"),
                training(comm, kind, args.width, args.samples, "continue"),
            )
            for kind in (pycoll.DistributedOptimizer, pycoll.ShardedOptimizer)
        }
        for count in (2, 1 << 20):
            x = np.zeros(count, np.float32)
            acts[f"allreduce of {4 * count} bytes"] = partial(comm.allreduce, x), partial(going.allreduce, x)
        results = []
        for what, both in acts.items():
            plain, other = slowest_in_turns(comm, dict(enumerate(both)), args.turns, rotate=True, warmup=3).values()
            before, after, ratio = np.median([1e3 * plain, 1e3 * other, other / plain], axis=1)
            reach = min(0.5, 0.98 / args.turns**0.5)
            low, high = np.quantile(other / plain, [0.5 - reach, 0.5 + reach])
            results.append({"what": what, "plain_ms": before, "ms": after, "ratio": ratio, "interval": [low, high]})
            if comm.rank == 0:
                print(
                    f"{what}: {before:.3f} ms, continuing {ratio:.3f} times that ({low:.3f} to {high:.3f})", flush=True
                )
        if comm.rank == 0:
            settings = settings_of(args) | {"ranks": comm.size}
            save(args.json, "pycoll-continuation-cost/1", settings=settings, results=results)
