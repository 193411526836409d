"""A training step on many hosts with slow links, over the time that its computation and its bytes allow. Needs root.

    sudo .venv/bin/python bench/run.py many_hosts --networks 8:20mbit:20ms 4x2:20mbit --methods auto ddp=elias:2 gloo

A network is HOSTS[xRANKS]:RATE[:DELAY], with the delay one way. A method is a codec of DistributedOptimizer, or the
same after "ddp=" for an unchanged DDP script under PYCOLL_CODEC. "gloo" is that script without pycoll, and
"gloo-powersgd" is Gloo with torch's PowerSGD hook of rank 4.

Two cores cannot compute for so many ranks. So each layer sleeps, as a host does beside its GPU, and returns a stored
random gradient. Lossless compression is off, so that dense bytes are the nominal ones. Everything else is real.
All ranks must end with the same weights, close to those of exact means.

    bound   the forward pass, then the longer of the backward pass and of the nominal bytes on one link, and one delay.
            The nominal bytes are those of the codec or of PowerSGD's factors in a ring, and of two bits for "auto".
    sent    what the first host's interface carried, over those bytes.

Steps are medians after the first --skip. The exit code is 1 if a step of pycoll takes over --most times its bound.

{"schema": "pycoll-many-hosts/1", "environment", "settings",
"results": [{"network", "method", "step", "bound", "sent"}]}
"""

import argparse
import statistics
import time
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from harness import training
from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.hosts import bits, bytes_sent, disable_lossless, require_hosts
from harness.targets import Targets
from torch import nn

import pycoll
from pycoll.base.quantities import parse_seconds

PAYLOAD = 1448 / 1514  # of a full Ethernet frame
GLOO_WARM_UP = 2  # DDP makes its buckets in so many steps. One more is timed.
POWER_SGD, POWER_SGD_RANK = "gloo-powersgd", 4
BITS = {"auto": 2, "gloo": 32, "int8": 8.125, "int4": 4.25}  # Other codecs have them in their names.


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: torch.Tensor, layer: Layer, *parameters: torch.Tensor) -> torch.Tensor:
        context.layer = layer
        time.sleep(layer.seconds / 3)
        return x.clone()

    @staticmethod
    def backward(context: Any, x: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        time.sleep(context.layer.seconds * 2 / 3)
        return x, None, *(gradient.clone() for gradient in context.layer.gradients)


class Layer(nn.Linear):
    """Its weights begin at zero. seconds: of a forward and a backward pass."""

    def __init__(self, width: int, seconds: float, seed: int) -> None:
        super().__init__(width, width)
        random = torch.Generator().manual_seed(seed)
        self.gradients = [torch.randn(each.detach().zero_().shape, generator=random) for each in self.parameters()]
        self.seconds = seconds

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return Sleep.apply(x, self, *self.parameters())


def main() -> None:
    args, targets, results = parse(), Targets(), []
    require_hosts()
    disable_lossless()
    environment = {"torch": torch.__version__}
    for network in args.networks:
        for method in args.methods:
            results.append(row := measure(network, method, args))
            ratios = f"over the bound {row['step'] / row['bound']:.2f}  sent {row['sent']:.2f}"
            say(f"{network:17} {method:16} step {row['step']:5.2f} s  {ratios}")
            save(args.json, "pycoll-many-hosts/1", environment, settings=settings_of(args), results=results)
    worst = max((row["step"] / row["bound"] for row in results if not row["method"].startswith("gloo")), default=0)
    targets.check("worst step over its bound", worst, most=args.most)
    targets.exit()


def measure(network: str, method: str, args: argparse.Namespace) -> dict[str, Any]:
    layout, rate, *delay = network.split(":")
    hosts, each = map(int, [*layout.split("x"), 1][:2])
    places = [host for host in range(hosts) for _ in range(each)]
    found = training.agreed(training.run(places, partial(train, method, len(places), args), 900, rate, *delay))
    codec = method.removeprefix("ddp=")
    factors = {POWER_SGD: 32 * 2 * POWER_SGD_RANK / args.width}
    per_element = (BITS | factors).get(codec) or float(codec.partition(":")[2])
    nominal = args.layers * args.width * (args.width * per_element / 8 + 4) * 2 * (hosts - 1) / hosts
    sending = 8 * nominal / (bits(rate) * PAYLOAD)
    bound = args.compute / 3 + max(args.compute * 2 / 3, sending) + sum(map(parse_seconds, delay))
    return {
        "network": network,
        "method": method,
        "step": found["step"],
        "bound": bound,
        "sent": found["sent"] / nominal,
    }


def train(method: str, ranks: int, args: argparse.Namespace, rank: int) -> dict[str, Any]:
    seconds = args.compute / args.layers
    net = nn.Sequential(*(Layer(args.width, seconds, rank * args.layers + i) for i in range(args.layers)))
    model, optimizer = distribute(method, net)
    steps = []
    count, skipped = (GLOO_WARM_UP + 1, GLOO_WARM_UP) if method == "gloo" else (args.steps, args.skip)
    for _ in range(count):
        begin, before = time.monotonic(), bytes_sent()
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        steps.append((time.monotonic() - begin, bytes_sent() - before))
    dist.barrier() if dist.is_initialized() else pycoll.init().barrier()
    if rank == 0:
        exact = sum(Layer(args.width, 0, other * args.layers).gradients[0] for other in range(ranks)) / -ranks
        # Low rank sends only a part of a random gradient in so few steps.
        if (similarity := torch.cosine_similarity(net[0].weight.flatten(), exact.flatten(), 0)) < 0.5:
            raise RuntimeError(f"{method} gave an update whose cosine with the exact one is {similarity:.2f}")
    step, sent = map(statistics.median, zip(*steps[skipped:], strict=True))
    return {"step": step, "sent": sent, "weights": training.checksum(net.parameters())}


def distribute(method: str, net: nn.Module) -> tuple[nn.Module, Any]:
    optimizer = torch.optim.SGD(net.parameters(), 1e-3)
    if method.startswith("ddp="):
        training.start_with(PYCOLL_CODEC=method.removeprefix("ddp="))
    elif method.startswith("gloo"):
        training.start_process_group("gloo")
    else:
        return net, pycoll.DistributedOptimizer(optimizer, net.named_parameters(), codec=method)
    if method == POWER_SGD:
        return training.ddp(net, "powersgd", POWER_SGD_RANK), optimizer
    return nn.parallel.DistributedDataParallel(net), optimizer


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    networks = [
        "2:20mbit",
        "8:20mbit",
        "16:20mbit",
        "2:20mbit:20ms",
        "4:20mbit:20ms",
        "8:20mbit:20ms",
        "4x2:20mbit:20ms",
    ]
    add("--networks", nargs="+", default=networks, help="the emulated hosts and their links")
    add("--methods", nargs="+", default=["auto", "elias:2", "ddp=auto", "ddp=elias:2"], help="what averages gradients")
    add("--width", type=int, default=512, help="of a square layer")
    add("--layers", type=int, default=12, help="of the model")
    add("--compute", type=float, default=0.9, help="seconds of a step, of which a third is the forward pass")
    add("--steps", type=int, default=10, help="of a run")
    add("--skip", type=int, default=6, help='steps that are not timed, in which "auto" measures')
    add("--most", type=float, default=1.4, help="the target for a step over its bound")
    args = parser.parse_args()
    if not 0 <= args.skip < args.steps:
        parser.error(f"--skip must leave some of the {args.steps} steps")
    return args
