"""The step under codec="auto" beside the best fixed choice, in drawn conditions. Needs root.

    sudo .venv/bin/python bench/run.py auto_choice --json out/auto-choice.json

"auto" first trains for 20 steps. Then it takes turns of 8 steps with the fixed choices, in the same processes, and the
median ratio within a round counts. Fixed choices that a first look shows to be far behind take no turns. On an
unlimited link, it also takes turns with no codec alone, for twice as long. DDP and HSDP get what
`pycoll run --codec NAME` gives them. The exit code is 1 if a target is missed.

{"schema": "pycoll-auto-choice/1", "environment", "settings",
 "results": [{the condition, "ms": {codec: step}, "choices": [logged codecs], "same_bits", "over_none"}]}
"""

import argparse
import logging
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from harness import machine, training
from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.hosts import require_hosts
from harness.targets import Targets
from harness.turns import slowest_in_turns
from torch import nn
from torch.distributed.fsdp import fully_shard

import pycoll
from pycoll.runtime.torch_internals.codec_option import Option
from pycoll.torch.ddp import default_hook
from pycoll.torch.fsdp import default_fsdp
from pycoll.training.gradients.auto.candidates import EXTRA_STEPS, NONE

AUTO, FIRST_STEPS, TURN = "auto", 20, 8
WIDTH, LAYERS, WORDS = 512, 5, 2560
FAR_BEHIND = 1.4


class Condition(NamedTuple):
    """delay: milliseconds each way. embeds: half of the gradients are an embedding's, and come last."""

    rate: str
    delay: int
    precision: str
    front_end: str
    layout: str
    batch: int
    passes: int
    embeds: bool
    is_busy: bool

    @classmethod
    def drawn(cls, seed: int) -> Condition:
        one_of = random.Random(seed).choice
        rate = one_of(["20mbit", "50mbit", "100mbit", "300mbit", "1gbit", "none"])
        return cls(
            rate,
            0 if rate == "none" else one_of([0, 0, 0, 0, 2, 10, 25, 50]),  # The emulator delays only limited links.
            one_of(["float32", "bfloat16", "autocast"]),
            one_of(["wrapper", "ddp", "hsdp"]),
            one_of(["2x1", "2x2", "4x1"]),
            one_of([8, 32]),
            one_of([1, 1, 3]),
            one_of([False, False, True]),
            one_of([False, False, False, True]),
        )


class Run:
    """One model, which trains with one codec."""

    def __init__(self, condition: Condition, codec: str, mesh: Any) -> None:
        torch.manual_seed(0)
        self._condition, self._random = condition, torch.Generator().manual_seed(dist.get_rank())
        layers = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU()) for _ in range(LAYERS)))
        net = nn.Sequential(nn.Embedding(WORDS, WIDTH) if condition.embeds else nn.Identity(), layers)
        self._dtype = torch.bfloat16 if condition.precision == "bfloat16" else torch.float32
        self.model: Any = net.to(self._dtype)
        option, world = Option(codec), dist.group.WORLD
        if condition.front_end == "hsdp":
            fully_shard(layers, mesh=mesh)
            fully_shard(net, mesh=mesh)
            if codec != NONE:
                default_fsdp.compress(net, option)
        elif condition.front_end == "ddp":
            trained = list(net.parameters())
            size = None if codec == NONE else default_hook.bucket_mib(world, option, trained, may_measure=True)
            self.model = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=size, init_sync=False)
            if codec != NONE:
                self.model.register_comm_hook(
                    default_hook.DefaultHook(world, option), lambda hook, bucket: hook(bucket)
                )
        self._optimizer: Any = torch.optim.AdamW(net.parameters(), 1e-4, fused=True)
        if condition.front_end == "wrapper":
            self._optimizer = pycoll.DistributedOptimizer(self._optimizer, net.named_parameters(), codec=codec)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self._optimizer.zero_grad()
            for left in reversed(range(self._condition.passes)):
                with self._syncing(left == 0):
                    self._loss().backward()
            self._optimizer.step()

    def checksum(self) -> int:
        weights = [each.to_local() if hasattr(each, "to_local") else each for each in self.model.parameters()]
        if not all(each.isfinite().all() for each in weights):
            raise RuntimeError("a run has diverged")
        return training.checksum(weights)

    def _syncing(self, syncs: bool) -> Any:
        if self._condition.front_end == "hsdp":
            self.model.set_requires_gradient_sync(syncs)
        elif not syncs:
            return (self.model if self._condition.front_end == "ddp" else self._optimizer).no_sync()
        return nullcontext()

    def _loss(self) -> torch.Tensor:
        y = torch.randn(self._condition.batch, WIDTH, generator=self._random)
        x = torch.randint(WORDS, (len(y),), generator=self._random) if self._condition.embeds else y.to(self._dtype)
        with torch.autocast("cpu", enabled=self._condition.precision == "autocast"):
            return nn.functional.mse_loss(self.model(x).float(), y)


def in_turns(comm: pycoll.Communicator, runs: dict[str, Run], step: float, duration: float) -> dict[str, float]:
    """The seconds of each run's step. Ratios within a round cancel the drift of the machine's speed."""
    rounds = max(3, round(duration / (step * TURN * len(runs))))
    turns = slowest_in_turns(comm, {codec: partial(run.train, TURN) for codec, run in runs.items()}, rounds)
    return {
        codec: float(np.median(each / turns[AUTO]) * np.median(turns[AUTO])) / TURN for codec, each in turns.items()
    }


def measure(condition: Condition, duration: float, rank: int) -> dict[str, Any]:
    comm = pycoll.init()
    training.start_process_group("pycoll")
    logging.getLogger("pycoll").addHandler(lines := BufferingHandler(1000))
    shape, mesh = tuple(map(int, condition.layout.split("x"))), None
    if condition.front_end == "hsdp":
        mesh = dist.device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    runs, seconds = {}, {}
    for codec in reversed(EXTRA_STEPS):
        runs[codec] = Run(condition, codec, mesh)
        seconds[codec] = slowest_in_turns(comm, {codec: partial(runs[codec].train, 1)}, 2, warmup=1)[codec].min()
        if seconds[codec] > FAR_BEHIND**2 * min(seconds.values()) and condition.rate != "none":
            break  # The link is the limit, and milder codecs send even more.
    # Where the link is the limit the strongest is the best, even if noise has spoilt the first look at it.
    close = [codec for i, codec in enumerate(runs) if i == 0 or seconds[codec] < FAR_BEHIND * min(seconds.values())]
    runs[AUTO], same_bits, over_none = Run(condition, AUTO, mesh), None, None
    runs[AUTO].train(FIRST_STEPS)
    if condition.rate == "none":
        runs[NONE].train(FIRST_STEPS - 3)
        close, same_bits = [*close, NONE], runs[NONE].checksum() == runs[AUTO].checksum()
        pair = in_turns(comm, {codec: runs[codec] for codec in (NONE, AUTO)}, seconds[NONE], 2 * duration)
        over_none = pair[AUTO] / pair[NONE]
    seconds |= in_turns(comm, {codec: runs[codec] for codec in (*close, AUTO)}, min(seconds.values()), duration)
    said = [record.getMessage() for record in lines.buffer]
    sums = comm.allgather_object([run.checksum() for run in runs.values()])
    first = rank - rank % shape[1]  # Each host has the whole model.
    return {
        "ms": {codec: 1e3 * each for codec, each in seconds.items()},
        "choices": re.findall(r'trains with codec="(.*?)"', "\n".join(said)),
        "same_bits": same_bits,
        "over_none": over_none,
        "said": said,
        "weights": sums[first : first + shape[1]],
    }


@contextmanager
def busy_process() -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            yield
        finally:
            process.kill()


def over_best(result: dict[str, Any], codec: str) -> float:
    ms = result["ms"]
    return float(ms.get(codec, np.inf) / min(each for name, each in ms.items() if name != AUTO))


def check(results: list[dict[str, Any]], targets: Targets) -> None:
    ratios = [over_best(each, AUTO) for each in results]
    targets.check("conditions above 1.1 times the best step", sum(r > 1.1 for r in ratios), most=len(ratios) // 20)
    targets.check("the worst ratio to the best step", max(ratios), most=1.25)
    needless = sum(over_best(each, NONE) <= 1.03 and each["choices"][-1] != NONE for each in results)
    targets.check("conditions with a codec, although dense is within 3 %", needless, most=0)
    if unlimited := [each for each in results if each["rate"] == "none"]:
        ratio = max(each["over_none"] for each in unlimited)
        targets.check("unlimited links: the worst ratio to no codec", ratio, most=1.02)
        targets.want("unlimited links: the same bits as with no codec", all(each["same_bits"] for each in unlimited))


def main() -> None:
    args, targets, results = parse(), Targets(), []
    require_hosts()
    environment = machine.summary() | {"torch": torch.__version__}
    for seed in args.seeds:
        condition = Condition.drawn(seed)
        hosts, each = map(int, condition.layout.split("x"))
        places, delay = [rank // each for rank in range(hosts * each)], f"{condition.delay}ms" * bool(condition.delay)
        with busy_process() if condition.is_busy else nullcontext():
            ranks = training.run(places, partial(measure, condition, args.seconds), args.timeout, condition.rate, delay)
        result = {"seed": seed, **condition._asdict(), **training.agreed(ranks)}
        steps = ", ".join(f"{codec} {ms:.0f}" for codec, ms in result["ms"].items())
        say(f"{seed} {' '.join(map(str, condition))}: {over_best(result, AUTO):.2f} times the best; ms: {steps}")
        say("\n".join(f"    {line}" for line in result.pop("said")))
        results.append(result)
        save(args.json, "pycoll-auto-choice/1", environment, settings=settings_of(args), results=results)
    check(results, targets)
    targets.exit()


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    add("--seeds", nargs="+", type=int, default=list(range(40)), help="one for each condition; by default 0 to 39")
    add("--seconds", type=float, default=8, help="of all timed turns, of which each codec has at least three")
    add("--timeout", type=float, default=600, help="timeout of one condition, in seconds")
    return parser.parse_args()
