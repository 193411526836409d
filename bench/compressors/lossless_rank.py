"""A rank of bench/run.py lossless: lossless_rank.py MODEL STRIDE ROUNDS CASE..."""

import json
import sys
import time
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from harness import pretrained
from harness.gloo import new_gloo_group
from harness.gradients import gradient, sample
from harness.hosts import bytes_sent

import pycoll.torch  # noqa: F401  (It registers the backend.)
from pycoll.runtime.monitor.group import traced_groups


class AllReduce:
    def __init__(self, model: str, case: str, stride: int, group: Any) -> None:
        self.group, self.calls = group, 200 if case == "short" else 1
        if case == "noise":
            self.source = torch.from_numpy(np.random.default_rng(dist.get_rank()).integers(-(2**63), 2**63, 1 << 20))
        elif case == "short":
            self.source = gradient(model, "float32", dist.get_rank())[: 256 * self.calls]
        else:
            self.source = sample(gradient(model, case, dist.get_rank()), stride)
        self.values = self.source.clone()

    def reset(self) -> None:
        self.values.copy_(self.source)

    def warm_up(self) -> None:
        dist.all_reduce(self.values[: 1 << 20], group=self.group)

    def run(self) -> None:
        for part in self.values.chunk(self.calls):
            dist.all_reduce(part, group=self.group)

    def result(self) -> torch.Tensor:
        return self.values


class Step:
    def __init__(self, model: str, case: str, group: Any) -> None:
        from torch.distributed.fsdp import fully_shard

        self.model, batches = pretrained.load(model)
        self.batch = batches[dist.get_rank()]
        if case == "ddp":
            self.model = torch.nn.parallel.DistributedDataParallel(self.model, process_group=group)
        else:
            blocks = next(each for each in self.model.modules() if isinstance(each, torch.nn.ModuleList))
            mesh = dist.DeviceMesh.from_group(group, "cpu")
            for module in (*blocks, self.model):
                fully_shard(module, mesh=mesh)
        # A learning rate of 0 does all the work of a step, and keeps the results of all turns comparable.
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0)

    def reset(self) -> None:
        self.optimizer.zero_grad()

    def run(self) -> None:
        pretrained.backward(self.model, self.batch)
        self.optimizer.step()

    warm_up = run

    def result(self) -> torch.Tensor:
        gradients = [p.grad for p in self.model.parameters()]
        return torch.cat([(each.to_local() if hasattr(each, "to_local") else each).ravel() for each in gradients])


def measure(own: AllReduce | Step, gloo: AllReduce | Step, rounds: int) -> dict[str, Any]:
    works, sent, results = {"pycoll": own, "off": own, "gloo": gloo}, {}, {}

    def turn(name: str) -> float:
        for group in traced_groups.values():  # Both modes use the same connections.
            if group.compression:
                group.compression.set_mode("off" if name == "off" else "auto")
        works[name].reset()
        dist.barrier()
        before, begin = bytes_sent(), time.perf_counter()
        works[name].run()
        dist.barrier()
        seconds, sent[name] = time.perf_counter() - begin, bytes_sent() - before
        if name not in results:
            results[name] = works[name].result().clone()
        return seconds

    own.warm_up()
    gloo.warm_up()
    # Each mode follows Gloo equally often, whose threads may still be running.
    orders = [["pycoll", "off", "gloo"], ["off", "pycoll", "gloo"]]
    turns = [{name: turn(name) for name in orders[number % 2]} for number in range(rounds)]
    assert torch.equal(results["pycoll"].view(torch.uint8), results["off"].view(torch.uint8)), "the bits differ"
    error = (results["pycoll"] - results["gloo"]).float().norm() / results["gloo"].float().norm()
    assert error < (1e-2 if results["gloo"].itemsize == 2 else 1e-5), f"the result differs from Gloo's by {error}"
    return {"seconds": {name: np.median([each[name] for each in turns]) for name in works}, "bytes": sent}


def main(model: str, stride: str, rounds: str, *cases: str) -> None:
    dist.init_process_group("pycoll")
    groups = dist.group.WORLD, new_gloo_group()
    for case in cases:
        trains = case in ("ddp", "fsdp2")
        own, gloo = (
            Step(model, case, each) if trains else AllReduce(model, case, int(stride), each) for each in groups
        )
        row = measure(own, gloo, int(rounds))
        if dist.get_rank() == 0:
            print(json.dumps({"case": case, **row}), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
