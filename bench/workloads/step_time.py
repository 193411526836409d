"""The time of a training step on a slow link, beside DDP's and one that sends nothing. Needs root.

    sudo .venv/bin/python bench/run.py step_time --cases 1gbit:512 100mbit:512
    sudo .venv/bin/python bench/run.py step_time --cases 50mbit:1536:gpt2 50mbit:1536:classifier --rounds 5

Two emulated hosts train with fused AdamW, each with one thread. The methods take turns in the same two processes, and
a turn's time is the slower rank's. The exit code is 1 if a target is missed.

A case without a model has a uniform transformer of 7.1 M parameters. "hook" is DDP with the hook and the buckets that
`--codec auto` gives it.

A case with a model of shapes.py compares DistributedOptimizer with DDP, both with their default buckets: dense beside
Gloo, without lossless compression, and with int8 beside `--codec int8`. Both must make nearly the same update.

{"schema": "pycoll-step-time/2", "environment", "settings",
"results": [{"rate", "tokens", "model", "codec", "ms": {method: median}}]}
"""

import argparse
import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from harness import machine, training
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.hosts import bits, disable_lossless, require_hosts
from harness.steps import SEQUENCE, WIDTH, encoder, training_step
from harness.targets import Targets
from harness.turns import slowest_in_turns
from torch import nn
from torch.nn.utils import parameters_to_vector

import pycoll
import pycoll.torch
from pycoll.training.state.checksums import INTERVAL, Checksums

from . import shapes

BOUND, CHECK = "no communication", "replica check"
STEPS = 2  # These are the steps of a turn of the uniform transformer.
#: For each codec, how far the wrapper's update may be from DDP's, as a share of the latter.
CODECS = {"dense": 0.01, "int8": 0.25}


def main() -> None:
    args, targets, results = parse(), Targets(), []
    require_hosts()
    for rate, tokens, model in args.cases:
        case = {"rate": rate, "tokens": tokens, "model": model}
        if model:
            results += [case | {"codec": c, "ms": compare_with_ddp(args, targets, **case, codec=c)} for c in CODECS]
        else:
            results.append(case | {"codec": "auto", "ms": compare_with_bound(args, targets, rate, tokens)})
    environment = machine.summary() | {"torch": torch.__version__}
    save(args.json, "pycoll-step-time/2", environment, settings=settings_of(args), results=results)
    targets.exit()


def compare_with_bound(args: argparse.Namespace, targets: Targets, rate: str, tokens: int) -> dict[str, float]:
    methods = [BOUND, "dense", "auto"] if rate == "none" else [BOUND, "gloo", "hook", "auto"]
    ms = training.agreed(training.run(range(2), partial(measure, methods, tokens, args.rounds), args.timeout, rate))
    case = f"{rate}, {tokens} tokens"
    print(f"{case}: {ms[BOUND]:.0f} ms;", ", ".join(f"{name} {ms[name] / ms[BOUND]:.2f}" for name in methods[1:]))
    targets.check(f"{case}: replica check, % of a step", 100 * ms[CHECK] / ms[BOUND], most=1)
    if rate == "none":
        targets.check(f"{case}: auto over dense", ms["auto"] / ms["dense"], most=1.02)
    else:
        is_slow = bits(rate) <= 1e8
        targets.check(f"{case}: auto over {BOUND}", ms["auto"] / ms[BOUND], most=1.35 if is_slow else 1.15)
        targets.check(f"{case}: Gloo over the hook", ms["gloo"] / ms["hook"], least=5.5 if is_slow else 1.4)
    return ms


def compare_with_ddp(
    args: argparse.Namespace, targets: Targets, rate: str, tokens: int, model: str, codec: str
) -> dict[str, float]:
    torch.manual_seed(0)
    body = partial(measure_shape, shapes.SHAPES[model](), codec, tokens, args.rounds)
    ms = training.agreed(training.run(range(2), body, args.timeout, rate))
    case, distance = f"{rate}, {tokens} tokens, {model}, {codec}", ms.pop("distance")
    print(f"{case}:", ", ".join(f"{name} {each:.0f} ms" for name, each in ms.items()))
    targets.check(f"{case}: distance from DDP's update", distance, most=CODECS[codec])
    targets.check(f"{case}: the wrapper over DDP", ms["wrapper"] / ms["DDP"], most=1.05)
    return ms


def measure_shape(first: Any, codec: str, tokens: int, rounds: int, rank: int) -> dict[str, Any]:
    """The milliseconds of a step by each method, each on a copy of the model `first`."""
    disable_lossless()
    training.start_process_group("gloo") if codec == "dense" else training.start_with(PYCOLL_CODEC=codec)
    comm, models = pycoll.init(), {method: copy.deepcopy(first) for method in (BOUND, "DDP", "wrapper")}

    def step_of(method: str, model: Any) -> Callable[[], None]:
        optimizer, data = shapes.adamw(model), torch.Generator().manual_seed(rank)
        if method == "DDP":
            model = nn.parallel.DistributedDataParallel(model, find_unused_parameters=model.has_unused)
        elif method == "wrapper":
            how = None if codec == "dense" else codec
            optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters(), codec=how)
        batch = partial(torch.randint, shapes.WORDS, (tokens // shapes.SEQUENCE, shapes.SEQUENCE), generator=data)
        return training_step(optimizer, lambda: model(batch()).backward())

    turns = {method: step_of(method, model) for method, model in models.items()}
    ms = {name: 1e3 * np.median(each) for name, each in slowest_in_turns(comm, turns, rounds, warmup=2).items()}
    began, ddp, ours = (
        parameters_to_vector(m.parameters()).detach() for m in (first, models["DDP"], models["wrapper"])
    )
    distance = float((ours - ddp).norm() / (ddp - began).norm())
    return ms | {"distance": distance, "weights": training.checksum([ddp, ours])}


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


def case_of(text: str) -> tuple[str, int, str]:
    rate, tokens, *model = text.split(":", 2)
    if model and model[0] not in shapes.SHAPES:
        raise argparse.ArgumentTypeError(f"got the model {model[0]!r}, wanted {' or '.join(shapes.SHAPES)}")
    if int(tokens) < (least := shapes.SEQUENCE if model else SEQUENCE):
        raise argparse.ArgumentTypeError(f"got {tokens} tokens, wanted at least {least}")
    return rate, int(tokens), "".join(model)


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    cases = "100mbit:512", "1gbit:512", "1gbit:128", "none:512", "50mbit:1536:gpt2", "50mbit:1536:classifier"
    about = f"each link's rate, a rank's batch, and {' or '.join(shapes.SHAPES)}"
    add("--cases", nargs="+", type=case_of, default=[*map(case_of, cases)], metavar="RATE:TOKENS[:MODEL]", help=about)
    add("--rounds", type=int, default=7, help="timed turns of each method")
    add("--timeout", type=float, default=900, help="timeout of one case, in seconds")
    return parser.parse_args()
