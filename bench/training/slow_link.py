"""Loss against seconds on a slow link: codec="auto" and PYCOLL_CODEC, beside fixed codecs and Gloo. Needs root.

    sudo make bench-finetune    # --model distilbert/distilgpt2
    sudo .venv/bin/python bench/run.py slow_link --plot out/slow-link.png

With --model, an ordinary DDP script fine-tunes all of a pretrained language model on two emulated hosts, with
PYCOLL_CODEC=auto or each of --codecs, over plain Gloo, with torch's fp16 and PowerSGD hooks, with torchft's Streaming
DiLoCo, and on one host alone.
A time is a method's steps to the dense loss, interpolated between evaluations, multiplied by its median step on that
link after a warm-up. An existing --json file is resumed. The exit code is 1 if a peer reaches the dense loss first, or
one machine from 100 Mbit/s on.

A method's loss curve serves for all links, but "auto" has a curve for each choice of codecs. The fp16 hook and the
global batch get the dense curve. --curves times all steps anew, but takes a method's loss curve from an earlier result
if its first losses agree within 0.05 %.

"auto" runs on each link. The other methods run on the fastest, and their link is slowed for one to three steps, or for
two rounds of DiLoCo. Among the runs that the stored result repeats in turns, the hook has rank 16 at 100 Mbit/s.
PowerSGD's hook gets a single bucket, because it stalls Gloo with more. DiLoCo has the settings of torchft's example,
but rounds of 20 steps and the longest delay. It sends float32, because torchft quantizes only on GPUs.

A second table has what the second machine gains in tokens a second, and where the time of a step goes. --gain measures
only that, in a few minutes. Without --codecs, it adds gradient_as_bucket_view=True and DistributedOptimizer.

Without it, the hosts train the small diffusion model of docs/performance/training.md, which needs Debian's
dataset-fashion-mnist. Evaluations are not timed. Compressed runs get a longer schedule, so that they can reach the
loss at which dense training ends. The exit code is 1 if one of Gloo's hooks does so before PYCOLL_CODEC.

{"schema": "pycoll-finetune/2", "environment", "settings", "runs": see training/finetune/results.py}
{"schema": "pycoll-slow-link/1", "environment", "settings", "curves": {method: [[seconds, held-out loss]]}}
"""

import argparse
import math
import time
import warnings
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from harness import ROOT, machine, training
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.hosts import require_hosts
from harness.targets import Targets

import pycoll

from .finetune import report, steps
from .finetune.runs import Measurement
from .suite.tasks import TASKS, Task, loss_of

GLOO, OPTION = "DDP on Gloo", "DDP with --codec auto"
FP16, POWER_SGD = "Gloo, fp16 hook", "Gloo, PowerSGD hook of rank 4"
HOOKS = {FP16: "fp16", POWER_SGD: "powersgd"}
LONGER = 1.25
CODECS = {f'codec="{codec}"': codec for codec in ("int4", "topk:0.01", "auto", "elias:2", "elias:1")}
METHODS = (GLOO, FP16, POWER_SGD, OPTION, *list(CODECS)[:3])
Curve = list[tuple[float, float]]
JARGON_FILE = ROOT / ".venv" / "jargon" / "usr" / "share" / "dictd" / "jargon.dict.dz"
FINETUNE_STEPS, GAIN_STEPS = 40, 10


def main() -> None:
    args = parse()
    require_hosts()
    if not args.model:
        args.steps = args.steps or TASKS["denoise"].steps
        return train_from_scratch(args)
    args.steps = args.steps or (GAIN_STEPS if args.gain else FINETUNE_STEPS)
    return (measure_gain if args.gain else finetune)(args)


def measure_gain(args: argparse.Namespace) -> None:
    measurement = Measurement(args)
    measurement.run_steps()
    print(steps.table(measurement.results))


def finetune(args: argparse.Namespace) -> None:
    measurement = Measurement(args)
    measurement.run_all()
    results = measurement.results
    print(results.table(), steps.table(results), sep="\n\n")
    if args.plot:
        report.plot(dict.fromkeys(results.rates, results), args.plot)
    report.judge(results)


def seconds_to_dense_loss(curves: dict[str, Curve], method: str) -> float:
    """Infinite if the method never comes within 0.1 % of Gloo's last loss."""
    return next((at for at, loss in curves[method] if loss <= 1.001 * curves[GLOO][-1][1]), math.inf)


def train_from_scratch(args: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    task = replace(TASKS["denoise"], steps=args.steps)
    task.data()
    curves, reached = {}, {}
    for method in (GLOO, *(f'codec="{codec}"' for codec in args.codecs)) if args.codecs else METHODS:
        own = task if method in (GLOO, FP16) else replace(task, steps=int(LONGER * task.steps))
        rate = "none" if args.codecs and method == GLOO else args.rate  # Then only its last loss is needed.
        ranks = training.run(range(2), partial(train, own, method), args.timeout, rate)
        curves[method] = training.agreed(ranks)["curve"]
        # fp16 follows the dense curve, and may end a rounding error above it.
        (seconds, loss), reached[method] = curves[method][-1], seconds_to_dense_loss(curves, method)
        print(f"{method:32}{seconds:7.1f} s   loss {loss:.4f}   dense loss after {reached[method]:.1f} s", flush=True)
    environment = machine.summary() | {"torch": torch.__version__}
    settings = settings_of(args, "plot", "model", "text", "rates", "seeds", "powersgd_ranks", "dense_from", "repeat")
    save(args.json, "pycoll-slow-link/1", environment, settings=settings, curves=curves)
    if args.plot:
        plot(curves, args.rate, args.plot)
    if args.codecs:
        return
    targets, of_gloo = Targets(), min(reached[method] for method in (GLOO, FP16, POWER_SGD))
    targets.check(f"seconds to the dense loss, Gloo's best over {OPTION}", of_gloo / reached[OPTION], least=1)
    targets.exit()


def train(task: Task, method: str, rank: int) -> dict[str, Any]:
    warnings.filterwarnings("ignore", ".* of raw gradients")
    torch.manual_seed(0)
    called = model = task.model()
    batches, train_data, (optimizer,) = task.batches(rank, 0), task.data().train, task.optimizers(model)
    if method in CODECS:
        comm: Any = pycoll.init()
        optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters(), codec=CODECS[method])
    else:
        if method == OPTION:
            training.start_with(PYCOLL_CODEC="auto")
        else:
            training.start_process_group("gloo")
        comm = dist
        called = (
            training.ddp(model, HOOKS[method]) if method in HOOKS else torch.nn.parallel.DistributedDataParallel(model)
        )
    curve: Curve = []
    seconds, begin = 0.0, time.perf_counter()
    for step, rows in enumerate(batches):
        optimizer.param_groups[0]["lr"] = task.lr_at(step)
        optimizer.zero_grad()
        loss_of(called(train_data.x[rows]), train_data.y[rows]).backward()
        optimizer.step()
        if (step + 1) % max(1, task.steps // 16) == 0 or step + 1 == task.steps:
            seconds += time.perf_counter() - begin
            curve.append((seconds, task.evaluate(model)["loss"]))
            model.train()
            comm.barrier()
            begin = time.perf_counter()
    return {"curve": curve, "weights": training.checksum(model.parameters())}


def plot(curves: dict[str, Curve], rate: str, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure((8, 4), dpi=110, layout="constrained")
    axes = figure.subplots()
    for method, curve in curves.items():
        label = f"{method}: {curve[-1][1]:.3f} after {curve[-1][0]:.1f} s"
        axes.plot(*zip(*curve, strict=True), "--" if "Gloo" in method else "-", label=label, linewidth=1.5)
    # On a linear axis, the fast methods would hide each other.
    axes.set(xlabel="seconds of training (log scale)", ylabel="held-out loss", xscale="log", ylim=(0.2, 0.7))
    axes.set_xticks([1, 2, 5, 10, 20, 50], ["1", "2", "5", "10", "20", "50"])
    axes.set_title(f"A small diffusion model with AdamW on two hosts, link: {rate}")
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path)


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    add("--rate", default="100mbit", help="the rate of each host's link, without --model")
    add("--codecs", nargs="+", help="compare only these; without --model, dense training gets an unlimited link")
    add(
        "--steps", type=int, help=f"steps of dense training; {TASKS['denoise'].steps}, or {FINETUNE_STEPS} with --model"
    )
    add("--timeout", type=float, default=900, help="timeout of one run, in seconds")
    add("--plot", type=Path, metavar="FILE", help="draw the curves to this file")
    add = parser.add_argument_group("fine-tuning").add_argument
    add("--model", help="a causal language model: its name on the Hugging Face Hub, or its folder")
    add("--text", type=Path, default=JARGON_FILE, help="a text file, which may be compressed with gzip")
    add("--rates", nargs="+", default=["100mbit", "1gbit"], help="rates of each host's link")
    add("--seeds", nargs="+", type=int, default=[0, 1])
    add("--powersgd-ranks", nargs="+", type=int, default=[1, 2, 4, 16, 64], help="of torch's hook")
    add("--sequences", type=int, help="of 128 tokens, on each host in a step (default: 2)")
    add("--curves", type=Path, metavar="FILE", help="an earlier result, whose loss curves are used again")
    add("--dense-from", metavar="RATE", help="leave out Gloo, the fp16 hook and DiLoCo on slower links")
    add("--repeat", nargs="+", default=[], metavar="RATE", help="time the closest rivals three times on these links")
    add("--gain", action="store_true", help=f"only measure steps, {GAIN_STEPS} for each seed")
    args = parser.parse_args()
    if not args.model and (args.gain or args.sequences):
        parser.error("--gain and --sequences need --model")
    if args.curves and (args.gain or not args.model):
        parser.error("--curves needs --model, and excludes --gain")
    if not args.model and (unknown := set(args.codecs or ()) - set(CODECS.values())):
        parser.error(f"without --model, --codecs takes {', '.join(CODECS.values())}, but got {', '.join(unknown)}")
    return args
