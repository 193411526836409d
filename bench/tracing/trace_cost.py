"""Overhead of event tracing, measured by turning it on and off on one communicator.

pycoll run -n 2 bench/run.py trace_cost --json out/trace-cost.json
"""

import statistics
import time
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
from harness.command import parser_with_json
from harness.document import save
from harness.steps import training_step
from harness.turns import rotated

import pycoll
from pycoll.runtime.monitor.journal import journal


def compare(work: Callable[[], object], repeats: int, pairs: int) -> dict[str, float]:
    """Nanoseconds a call. What events add is the median over pairs of neighbours, with its 95 % interval."""
    times: dict[bool, list[float]] = {False: [], True: []}
    for pair in range(pairs):
        for paused in rotated((True, False), pair):
            for group in journal().groups:
                group.trace.paused = paused
            journal().marks_steps = paused  # so that optimizers count none
            work()
            begin = time.perf_counter_ns()
            for _ in range(repeats):
                work()
            times[paused].append((time.perf_counter_ns() - begin) / repeats)
    more, reach = np.sort(np.subtract(times[False], times[True])), round(0.98 * pairs**0.5)
    without, middle = statistics.median(times[True]), pairs // 2
    return {"without": without, "more": more[middle], "low": more[middle - reach], "high": more[middle + reach]}


def main() -> None:
    parser = parser_with_json(__doc__)
    args = parser.parse_args()
    comm = pycoll.init()
    found = {}
    for nbytes, repeats in ((8, 5000), (64 << 10, 200), (4 << 20, 5)):
        x = np.zeros(nbytes // 4, np.float32)
        found[f"allreduce of {nbytes} bytes"] = compare(partial(comm.allreduce, x), repeats, 400)
        assert (comm.allreduce(x + 1) == comm.size).all()

    dist.init_process_group("pycoll")
    layers = [torch.nn.Linear(512, 512) for _ in range(4)]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers), bucket_cap_mb=1)
    optimizer, batch = torch.optim.SGD(model.parameters(), 1e-4), torch.randn(32, 512)
    step = training_step(optimizer, lambda: model(batch).square().mean().backward())
    found["DDP step"] = compare(step, 2, 1000)
    assert len(set(comm.allgather_object(layers[0].weight.sum().item()))) == 1
    dist.destroy_process_group()
    if comm.rank == 0:
        for name, ns in found.items():
            print(
                f"{name}: {ns['without']:.0f} ns, with events {ns['more']:+.1f} ({ns['low']:+.1f} to {ns['high']:+.1f})"
            )
        save(args.json, "pycoll-trace-cost/1", ranks=comm.size, nanoseconds=found)
