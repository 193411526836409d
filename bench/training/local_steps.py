"""The time to the dense loss under --sync-every at a GPU's pace, beside torch's hook and one machine. Needs root.

    sudo .venv/bin/python bench/run.py local_steps --json out/local-steps.json

The pace is GPT-2 small's on 200 Mbit/s: the link carries one float32 copy of the model in the time that 200 steps
compute, and a round trip is a fifth of a step. A time is the product of two measurements:

    steps   from the training suite's real runs in --losses, by default the stored ones
    a step  from real exchanges between emulated hosts, beside a step that sleeps and returns a stored gradient

The optimizer, the codec and the outer step run on the hosts' shared processors, on top of the sleep. A smaller batch is
taken to compute in proportionally less time. Streaming DiLoCo is not timed, since a round would take minutes. Its step
is the link's bound for 8 bits an element, which torchft sends on GPUs. Both assumptions favour the peers.

{"schema": "pycoll-local-steps/1", "environment", "settings", "results": [{"task", "hosts", "method", "step", "bytes"}]}
"""

import argparse
import statistics
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from harness import machine, training
from harness.command import parser_with_json, say
from harness.document import load, resume, save
from harness.hosts import bytes_sent, require_hosts
from harness.targets import Targets

from .suite.pace import COPY_STEPS, LOSSES, OPTION, ROUND, ROUND_TRIP, Paces
from .suite.report import Report
from .suite.runs import TORCH_POWERSGD, in_torch
from .suite.tasks import TASKS, loss_of
from .training_suite import SCHEMA as SUITE_SCHEMA

SCHEMA = "pycoll-local-steps/1"
HOOKS = [f"{TORCH_POWERSGD}:{rank}" for rank in (1, 2, 4)]
#: Each task and its hosts, with the seconds that a step sleeps and the methods. A longer sleep hides more arithmetic.
PLAN = {
    ("transformer/2", 2): (1.0, [OPTION, *HOOKS]),
    ("transformer/8", 8): (2.0, [OPTION, *HOOKS]),
    ("transformer/8", 16): (2.0, [OPTION]),
    ("minilm", 2): (5.0, [OPTION, *HOOKS]),
}


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, stand_in: StandIn, *parameters: torch.Tensor) -> torch.Tensor:
        context.stand_in = stand_in
        time.sleep(stand_in.seconds / 3)
        return torch.zeros(())

    @staticmethod
    def backward(context: Any, _: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        time.sleep(context.stand_in.seconds * 2 / 3)
        return None, *(gradient.clone() for gradient in context.stand_in.gradients)


class StandIn(torch.nn.Module):
    """Has the parameters of a model that has just got its gradients."""

    def __init__(self, model: torch.nn.Module, seconds: float) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(each for each in model.parameters() if each.grad is not None)
        self.gradients, self.seconds = [each.grad for each in self.weights], seconds

    def forward(self) -> torch.Tensor:
        return Sleep.apply(self, *self.weights)


def main() -> None:
    args, targets = parse(), Targets()
    require_hosts()
    environment = machine.summary() | {"torch": torch.__version__}
    results = resume(args.json, SCHEMA, {}).get("results", []) if args.json else []
    for (task, hosts), (seconds, methods) in PLAN.items():
        for method in methods if task in args.tasks else ():
            key = {"task": task, "hosts": hosts, "method": method}
            if not any(key.items() <= each.items() for each in results):
                results.append(key | measure(task, hosts, method, seconds))
                say(str(results[-1]))
                save(args.json, SCHEMA, environment, settings={}, results=results)
    paces = Paces(results, Report([run for file in args.losses for run in load(file, SUITE_SCHEMA)["runs"]]))
    say(paces.table())
    paces.check(targets)
    targets.exit()


def measure(task: str, hosts: int, method: str, seconds: float) -> dict[str, float]:
    """Returns a step's time as a multiple of its computation, and the bytes that a host sends in it."""
    torch.manual_seed(0)
    model, train = TASKS[task].model(), TASKS[task].data().train
    rate = 8 * sum(each.nbytes for each in model.parameters()) / (COPY_STEPS * seconds)
    link = f"{rate / 1e6:.3f}mbit", f"{1e3 * ROUND_TRIP / 2 * seconds:.0f}ms"
    return training.agreed(training.run(range(hosts), partial(_rank, model, train, method, seconds), 1200, *link))


def _rank(model: torch.nn.Module, train: Any, method: str, seconds: float, rank: int) -> dict[str, Any]:
    x, y = (each[rank::97][:8] for each in train)
    loss_of(model(x), y).backward()
    stand_in = StandIn(model, seconds)
    optimizer, first = torch.optim.AdamW(stand_in.parameters(), fused=True), training.checksum(stand_in.parameters())
    # The option's time is that of whole rounds, after two in which its queues fill.
    skipped, timed = (2 * ROUND, 3 * ROUND) if method == OPTION else (1, 2)
    with in_torch(stand_in, optimizer, method, is_warm=True) as trainer:
        for step in range(skipped + timed):
            if step == skipped:
                begin, before = time.monotonic(), bytes_sent()
            optimizer.zero_grad()
            trainer().backward()
            optimizer.step()
        own = (time.monotonic() - begin) / timed / seconds, (bytes_sent() - before) / timed
        dist.all_gather_object(every := [own] * dist.get_world_size(), own)
    if (weights := training.checksum(stand_in.parameters())) == first:
        raise RuntimeError(f"{method} has not changed the weights")
    step, sent = map(statistics.mean, zip(*every, strict=True))
    return {"step": step, "bytes": sent, "weights": weights}


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    tasks = list(dict.fromkeys(task for task, _ in PLAN))
    parser.add_argument("--tasks", nargs="+", choices=tasks, default=tasks, help="of the training suite")
    parser.add_argument("--losses", nargs="+", type=Path, default=LOSSES, metavar="FILE", help="of the training suite")
    return parser.parse_args()
