"""DistributedDataParallel over pycoll, Gloo and MPI: the time of a training step, and how much of it is communication.

    pycoll run -n 2 bench/run.py ddp
    pycoll run -n 2 bench/run.py ddp --json out/ddp.json --timeline out/ddp.png

Every contestant trains a copy of one model (a transformer encoder of 25 million parameters) on the same batches, in
the same processes, in turn. A step is zero_grad, forward, backward and SGD; all ranks enter it through a barrier, and
its time is the slowest rank's. "Communication" is a contestant's step less that of DDP whose hook hands each bucket
back at once (ddp_hooks.py): what it adds to the work of DDP itself. The difference is taken in every round.
It is noisy where all cores are busy. `rounds_ms` in the JSON file has the step of every round.

Gradients of the first step are compared with the float64 mean of what the ranks computed, within rounding; after the
last step all contestants must have the same weights on all ranks: bit for bit, where two ranks add two numbers.
"""

# No postponed annotations: DDP compares those of hooks with its own types.
import copy
import functools
import os
import re
import sys
import time
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import torch
import torch.distributed as dist
from harness import machine
from harness.command import parser_with_json
from harness.document import save
from harness.gloo import new_gloo_group
from harness.turns import slowest_in_turns
from mpi4py import MPI
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import pycoll.torch
from workloads import ddp_hooks, ddp_timeline

WIDTH, HEADS, LAYERS, TOKENS = 512, 8, 8, 32
PLAIN, SILENT = "no DDP", "DDP, no communication"
WARM_UP = 3  # rounds


def make_model() -> nn.Module:
    torch.manual_seed(1)
    layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True)
    return nn.TransformerEncoder(layer, LAYERS, enable_nested_tensor=False)


def make_batch(turn: int, sequences: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1000 * turn + dist.get_rank())
    return torch.randn(sequences, TOKENS, WIDTH, generator=generator)


class Contestant:
    """A copy of the model, in DDP with a hook, or with a group's own allreduce where there is none."""

    def __init__(self, name: str, net: nn.Module, group: Any = None, hook: Any = None) -> None:
        self.name, self.net = name, copy.deepcopy(net)
        self.model = self.net
        if name != PLAIN:
            self.model = DistributedDataParallel(self.net, process_group=group, gradient_as_bucket_view=True)
            if hook:
                self.model.register_comm_hook(*hook)
        self.optimizer = torch.optim.SGD(self.net.parameters(), lr=0.01)

    def step(self, x: torch.Tensor) -> list[float]:
        """The moments between forward, backward and optimizer."""
        moments = [time.perf_counter()]
        self.optimizer.zero_grad()
        loss = self.model(x).square().mean()
        moments.append(time.perf_counter())
        loss.backward()
        moments.append(time.perf_counter())
        self.optimizer.step()
        return [*moments, time.perf_counter()]

    def flat_gradients(self) -> torch.Tensor:
        return torch.cat([p.grad.reshape(-1) for p in self.net.parameters()])

    def flat_weights(self) -> torch.Tensor:
        return torch.cat([p.detach().reshape(-1) for p in self.net.parameters()])


def make_contestants(wanted: str, watch: bool) -> list[Contestant]:
    """Those whose name matches. watch: with hooks that note when each bucket's allreduce begins and ends."""
    net, mpi = make_model(), MPI.COMM_WORLD
    gloo = new_gloo_group()
    field = {
        "pycoll, shared buckets": (None, (pycoll.torch.SharedBuckets(), pycoll.torch.allreduce_hook)),
        "pycoll": (None, (None, ddp_hooks.allreduce) if watch else None),
        "Gloo": (gloo, (gloo, ddp_hooks.allreduce) if watch else None),
        "MPI_Allreduce": (gloo, (mpi, ddp_hooks.mpi_allreduce)),
        "MPI_Iallreduce": (gloo, (mpi, ddp_hooks.make_mpi_iallreduce())),
        "MPI_Allreduce in a thread": (gloo, (mpi, ddp_hooks.make_mpi_in_a_thread())),
    }
    chosen = {name: how for name, how in field.items() if re.search(wanted, name)}
    if watch:
        return [Contestant(name, net, group, ddp_hooks.watched(name, hook)) for name, (group, hook) in chosen.items()]
    silent = (None, ddp_hooks.hand_back)
    return [
        Contestant(PLAIN, net),
        Contestant(SILENT, net, None, silent),
        *(Contestant(name, net, *how) for name, how in chosen.items()),
    ]


def check_gradients(contestants: list[Contestant]) -> None:
    """Against the mean in float64: adding P numbers and dividing round P times."""
    ranks = dist.get_world_size()
    mine = contestants[0].flat_gradients().double() / ranks
    mean, size = mine.clone(), mine.abs()
    dist.all_reduce(mean)
    dist.all_reduce(size)
    for contestant in contestants[2:]:
        error = (contestant.flat_gradients().double() - mean).abs()
        if wrong := int((error > ranks * 2**-24 * size + 1e-38).sum()):
            sys.exit(f"{contestant.name}: {wrong} gradients are not the mean of those of the ranks")


def check_weights(contestants: list[Contestant]) -> None:
    first = contestants[2].flat_weights()
    for contestant in contestants[2:]:
        mine = contestant.flat_weights()
        root = mine.clone()
        dist.broadcast(root, 0)
        if not torch.equal(mine, root):
            sys.exit(f"{contestant.name}: weights differ between ranks")
        if dist.get_world_size() == 2 and not torch.equal(mine, first):
            sys.exit(f"{contestant.name}: weights differ from those of {contestants[2].name}")


def measure(contestants: list[Contestant], rounds: int, sequences: int) -> list[dict[str, Any]]:
    batches = [make_batch(turn, sequences) for turn in range(WARM_UP + rounds)]
    steps = {each.name: functools.partial(next, map(each.step, batches)) for each in contestants}
    for step in steps.values():
        step()
    check_gradients(contestants)
    seconds = slowest_in_turns(dist.group.WORLD.communicator, steps, rounds, rotate=True, warmup=WARM_UP - 1)
    check_weights(contestants)
    rows = []
    for name, spent in seconds.items():
        row = {"name": name, "step_ms": float(np.median(spent) * 1e3), "rounds_ms": (spent * 1e3).tolist()}
        if name not in (PLAIN, SILENT):
            quartiles = np.percentile((spent - seconds[SILENT]) * 1e3, [25, 50, 75]).tolist()
            row |= {"communication_ms": quartiles[1], "communication_quartiles_ms": [quartiles[0], quartiles[2]]}
        rows.append(row)
    return rows


def print_table(rows: list[dict[str, Any]]) -> None:
    print(f"{'milliseconds':28}{'step':>9}{'communication':>16}{'quartiles':>16}")
    for row in rows:
        line = f"{row['name']:28}{row['step_ms']:9.1f}"
        if "communication_ms" in row:
            low, high = row["communication_quartiles_ms"]
            line += f"{row['communication_ms']:16.1f}{f'{low:.1f} - {high:.1f}':>16}"
        print(line)


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--rounds", type=int, default=15, help="number of timed rounds")
    parser.add_argument("--sequences", type=int, default=2, help="sequences per rank and step")
    parser.add_argument("--contestants", default="", help="run only the backends that match this regular expression")
    parser.add_argument("--timeline", type=Path, help="draw one step of each backend into this file")
    options = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("pycoll", "mpi://")
    contestants = make_contestants(options.contestants, watch=False)
    rows = measure(contestants, options.rounds, options.sequences)
    if dist.get_rank() == 0:
        print_table(rows)
        if options.json:
            environment = machine.describe() | {
                "ranks": dist.get_world_size(),
                "torch": torch.__version__,
                "mpi": MPI.Get_library_version().split(",")[0].strip("\0 "),
                "parameters": sum(p.numel() for p in contestants[0].net.parameters()),
            }
            settings = {"rounds": options.rounds, "sequences": options.sequences, "tokens": TOKENS}
            save(options.json, "pycoll-ddp/1", environment, settings=settings, results=rows)
    if options.timeline:
        contestants.clear()
        watched = make_contestants(options.contestants, watch=True)
        ddp_timeline.record_and_draw(watched, make_batch(0, options.sequences), options.timeline)
    dist.destroy_process_group()
