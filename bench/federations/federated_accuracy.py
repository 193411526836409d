"""Accuracy on non-IID Fashion-MNIST: pycoll's federated methods, Flower's FedAvg and centralized training.

    make bench-federated
    sudo .venv/bin/python bench/run.py federated_accuracy --plot out/federated-accuracy.png

It needs Debian's dataset-fashion-mnist, and root for Flower's test host. Ten clients have 50,000 images by
Dirichlet(0.1), and each trains one epoch in every round; the server has the other 10,000 without labels. Pooled
training takes as many epochs. A figure is the test accuracy after the last round, as the mean over the seeds.
--validate scores on the server's images instead, to choose settings. The exit code is 1 if a target is missed.

JSON: {"schema": "pycoll-federated-accuracy/1", "environment", "results": [{"method", "seed", "accuracy": [by round]}]}
"""

import argparse
import json
import multiprocessing
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import torch
from harness.command import parser_with_json
from harness.document import save
from harness.hosts import Hosts
from harness.targets import Targets
from tabulate import tabulate

from federations import fashion, start
from pycoll import federated, loopback

CLIENTS, ALPHA = 10, 0.1
POOLED, PEER = "pooled data", "Flower's FedAvg"
#: The clients' `balance`, the server's rule, and its momentum. Settings were chosen by --validate on seeds 100 to 102.
METHODS = {
    "FedAvg": (None, "mean", 0.0),
    "balanced sampling": ("sampling", "mean", 0.0),
    "logit adjustment": ("logits", "mean", 0.0),
    "Fisher": (None, "fisher", 0.0),
    "FedDF": (None, "distill", 0.0),
    "momentum (FedAvgM)": (None, "mean", 0.8),
    "logit adjustment, momentum": ("logits", "mean", 0.8),
}


def parts_of(seed: int) -> list[np.ndarray]:
    return federated.partition.dirichlet(fashion.images("train")[1][: fashion.LABELLED].numpy(), CLIENTS, ALPHA, seed)


def pooled(args: argparse.Namespace, seed: int) -> list[float]:
    model, scores = fashion.network(seed), []
    for round in range(args.rounds):
        fashion.train_epoch(model, np.arange(fashion.LABELLED), np.random.default_rng([seed, round]))
        scores.append(fashion.accuracy(model, args.validate))
    return scores


def by_flower(args: argparse.Namespace, seed: int) -> list[float]:
    with tempfile.NamedTemporaryFile(suffix=".npz") as file, Hosts(2) as hosts:
        np.savez(file.name, *parts_of(seed))
        job = {"parts": file.name, "seed": seed, "rounds": args.rounds, "validates": args.validate}
        return start.run(hosts, "flower", job, [1] * CLIENTS, 60 * args.rounds)["scores"]


def by_pycoll(args: argparse.Namespace, seed: int, balance: str | None, rule: str, momentum: float) -> list[float]:
    (x, y), model, scores = fashion.images("train"), fashion.network(seed), []
    data, loss = [(x[part], y[part]) for part in parts_of(seed)], torch.nn.functional.cross_entropy
    clients = federated.TorchClients(model, loss, data, lr=fashion.LR, batch=fashion.BATCH, seed=seed, balance=balance)
    distill = federated.Distill(model, x[fashion.LABELLED :], seed=seed)
    aggregate = {"mean": federated.Mean(), "fisher": federated.Fisher(), "distill": distill}[rule]
    method = federated.Method(aggregate, federated.FedAvgM(1.0, momentum) if momentum else federated.FedAvg())

    def train(comm: Any) -> None:
        federation = federated.Federation(clients, method, comm)
        for _ in range(args.rounds):
            federation.run(1)
            clients.assign(federation.parameters)
            scores.append(fashion.accuracy(model, args.validate))

    loopback.run(1, train, timeout=3600)
    return scores


def run(args: argparse.Namespace, case: tuple[str, int]) -> dict[str, Any]:
    torch.set_num_threads(1)
    name, seed = case
    others = {POOLED: pooled, PEER: by_flower}
    scores = others[name](args, seed) if name in others else by_pycoll(args, seed, *METHODS[name])
    print(f"{name}, seed {seed}: {scores[-1]:.2f} %", file=sys.stderr, flush=True)
    return {"method": name, "seed": seed, "accuracy": scores}


def draw(curves: dict[str, np.ndarray], path: str) -> None:
    from matplotlib.figure import Figure

    figure = Figure((11, 4.5), layout="constrained")
    left, right = figure.subplots(1, 2, width_ratios=(3, 2))
    for place, (name, seeds) in enumerate(curves.items()):
        color, style = {POOLED: ("black", "--"), PEER: ("grey", ":")}.get(name, (f"C{place - 2}", "-"))
        rounds, order = np.arange(1, 1 + seeds.shape[1]), 3 if name == PEER else 2
        left.plot(rounds, seeds.mean(0), style, color=color, label=name, zorder=order, linewidth=1.5 + (name == PEER))
        right.plot(seeds[:, -1], [name] * len(seeds), "o", color=color, alpha=0.6)
        right.plot(seeds[:, -1].mean(), name, "|", color=color, markersize=16, markeredgewidth=2)
    left.set(xlabel="round", ylabel="test accuracy, %", ylim=(68, None), title="Mean over the seeds")
    left.xaxis.get_major_locator().set_params(integer=True)
    left.legend(loc="lower right", ncols=2, fontsize="x-small")
    right.set(xlabel="test accuracy, %", title="Last round: seeds and mean")
    right.invert_yaxis()
    for axes in (left, right):
        axes.grid(alpha=0.3)
    figure.suptitle(f"Fashion-MNIST, {CLIENTS} clients by Dirichlet({ALPHA})")
    figure.savefig(path, dpi=100)


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--rounds", type=int, default=40, help="number of federated rounds")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="random seeds, one run each")
    parser.add_argument("--validate", action="store_true", help="score on the server's images, not the test set")
    parser.add_argument("--jobs", type=int, default=2, help="number of concurrent runs")
    parser.add_argument("--reuse", type=Path, metavar="FILE", help="take finished runs from this result file")
    parser.add_argument("--plot", metavar="FILE", help="draw the accuracy into this file")
    args, targets, names = parser.parse_args(), Targets(), [POOLED, PEER, *METHODS]
    if not fashion.FOLDER.exists():
        sys.exit(f"{fashion.FOLDER} is missing (Debian: apt-get install dataset-fashion-mnist)")
    start.check_machine(needs_flower=True)
    results = json.loads(args.reuse.read_text())["results"] if args.reuse else []
    done = {(row["method"], row["seed"]) for row in results}
    with ProcessPoolExecutor(args.jobs, multiprocessing.get_context("spawn")) as pool:
        results += pool.map(partial(run, args), [case for case in product(names, args.seeds) if case not in done])
    curves = {name: np.array([row["accuracy"] for row in results if row["method"] == name]) for name in names}
    last = {name: seeds[:, -1].mean() for name, seeds in curves.items()}
    closed = {name: 100 * (last[name] - last["FedAvg"]) / (last[POOLED] - last["FedAvg"]) for name in names}
    rows = [(name, last[name], *curves[name][:, -1], closed[name]) for name in names]
    print(tabulate(rows, ["", "mean", *(f"seed {seed}" for seed in args.seeds), "% of the gap"], floatfmt=".1f"))
    targets.check("FedAvg, points above Flower's", last["FedAvg"] - last[PEER], least=-0.2)
    targets.check("the best, % of the gap from FedAvg to pooled data", max(closed[name] for name in METHODS), least=50)
    if args.plot:
        draw(curves, args.plot)
    save(args.json, "pycoll-federated-accuracy/1", results=results)
    targets.exit()
