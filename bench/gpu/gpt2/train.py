"""An ordinary DDP script for NCCL, which knows nothing of pycoll: python -m gpu.gpt2.train PLAN_AS_JSON RESULT_FILE"""

import contextlib
import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from . import corpus
from .model import Gpt

HELD_OUT_BATCHES = 2  # on each rank


@dataclass(frozen=True)
class Plan:
    """A model and its training. batch: rows on each rank. goal: the held-out loss at which it ends early.

    The learning rate stays constant after its warm-up, so that a run can go on for as long as it needs.
    """

    corpus: str
    device: str = "cuda"
    layers: int = 12
    width: int = 768
    length: int = 1024
    vocabulary: int = 50304  # GPT-2's, padded to a multiple of 64
    batch: int = 8
    accumulate: int = 1
    learning_rate: float = 6e-4
    warm_up: int = 20
    steps: int = 150
    evaluate_every: int = 10
    goal: float = 0.0
    compile: bool = False

    def make_model(self, device: str) -> Gpt:
        torch.manual_seed(0)
        with torch.device(device):
            return Gpt(self.layers, self.width, self.length, self.vocabulary)


class Training:
    """One rank's. The caller distributes it, by replacing `model`, or `optimizer` and `clip`."""

    def __init__(self, plan: Plan) -> None:
        self.plan, self.net, self._done = plan, plan.make_model(plan.device), 0
        self._train, self._held_out = (
            torch.from_numpy(corpus.rows_of(Path(plan.corpus, name), plan.length + 1)).to(plan.device)
            for name in (corpus.TRAIN, corpus.HELD_OUT)
        )
        parameters = list(self.net.parameters())
        groups = [
            {"params": [each for each in parameters if each.ndim == 2], "weight_decay": 0.1},
            {"params": [each for each in parameters if each.ndim < 2], "weight_decay": 0.0},
        ]
        self.model: Any = self.net
        self.optimizer: Any = torch.optim.AdamW(groups, plan.learning_rate, (0.9, 0.95), fused=plan.device == "cuda")
        self.clip = lambda norm: torch.nn.utils.clip_grad_norm_(parameters, norm)
        self.net(self._batch(self._train, 0)).backward()  # CUDA loads its kernels before the clock starts.
        self.net.zero_grad()

    def step(self) -> float:
        """Returns its seconds. It reads the loss, as a script that logs it does, and so waits for the GPU."""
        plan, begin = self.plan, time.perf_counter()
        for group in self.optimizer.param_groups:
            group["lr"] = plan.learning_rate * min(1, (self._done + 1) / plan.warm_up)
        self.optimizer.zero_grad()
        no_sync = getattr(self.model, "no_sync", contextlib.nullcontext)
        for part in range(plan.accumulate):
            with no_sync() if part < plan.accumulate - 1 else contextlib.nullcontext():
                loss = self.model(self._batch(self._train, self._done * plan.accumulate + part))
                (loss / plan.accumulate).backward()
        self.clip(1.0)
        self.optimizer.step()
        loss.item()
        self._done += 1
        return time.perf_counter() - begin

    @torch.no_grad()
    def held_out_loss(self) -> float:
        total = sum(self.net(self._batch(self._held_out, number)) for number in range(HELD_OUT_BATCHES))
        dist.all_reduce(total)
        return total.item() / HELD_OUT_BATCHES / dist.get_world_size()

    def run(self) -> dict[str, Any]:
        """Returns each step's "seconds", the "curve" of (step, held-out loss), and what checks them."""
        plan, seconds, curve = self.plan, [], [(0, self.held_out_loss())]
        if plan.compile:
            self.model = torch.compile(self.model, backend="eager")  # No backend changes the graph breaks.
        while self._done < plan.steps and curve[-1][1] > plan.goal:
            seconds.append(self.step())
            if self._done % plan.evaluate_every == 0 or self._done == plan.steps:
                curve.append((self._done, self.held_out_loss()))
        result = {"seconds": seconds, "curve": curve, "replicas_differ_by": self._replicas_difference()}
        if plan.compile:
            counters = torch._dynamo.utils.counters
            result |= {"graph_breaks": counters["graph_break"].total(), "graphs": counters["stats"]["unique_graphs"]}
        return result

    def _batch(self, rows: torch.Tensor, number: int) -> torch.Tensor:
        first = (number * dist.get_world_size() + dist.get_rank()) % (len(rows) // self.plan.batch) * self.plan.batch
        return rows[first : first + self.plan.batch]

    def _replicas_difference(self) -> float:
        """The largest difference between two ranks' weights, in the first row of each parameter."""
        own = torch.cat([each.detach()[:1].flatten() for each in self.net.parameters()])
        ends = torch.stack([own, -own])
        dist.all_reduce(ends, dist.ReduceOp.MAX)
        return ends.sum(0).max().item()


def start_group(device: str) -> None:
    if device == "cuda":
        torch.cuda.set_device(0)
    dist.init_process_group("nccl" if device == "cuda" else "gloo")


def report(file: Path, result: dict[str, Any]) -> None:
    if dist.get_rank() == 0:
        with file.open("a") as lines:
            lines.write(json.dumps(result) + "\n")


def main() -> None:
    plan = Plan(**json.loads(sys.argv[1]))
    start_group(plan.device)
    training = Training(plan)
    training.model = DistributedDataParallel(training.net)
    report(Path(sys.argv[2]), training.run())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
