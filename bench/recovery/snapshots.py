"""Training overhead of asynchronous snapshots, and whether the last one loads after kill -9.

    python bench/run.py snapshots --kills 500 --pairs 20 --json out.json

Kills: 2 or 3 ranks save one snapshot after the other until all are killed at a random moment; the next ranks must load
the last complete one, with the right numbers on every rank.

Cost: 2 ranks train a multilayer perceptron with AdamW. Windows of as many steps come in pairs, in random order: one
begins with a snapshot, one has none. The difference is what one snapshot costs, all that its threads take from the
training included; divided by 60 s it is the overhead at one a minute. Printed are quartiles over the pairs.

JSON: {"schema": "pycoll-snapshots/1", "command", "environment", "settings", "kills": {"count", "wrong", "while_writing"
(how many left a snapshot half written)}, "cost": {"bytes" (of a snapshot), "step_seconds", "overhead_percent"
(quartiles), "pairs": [{"seconds" (more than without a snapshot), "blocked" (seconds in save()), "cpu" (seconds of this
rank's threads, more than without), "written" (seconds until it was complete)}]}}; of rank 0.
"""

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # a process's first optimizer imports it: once for all ranks
from harness import machine
from harness.command import parser_with_json
from harness.document import settings_of, write
from support.launch import run_forked
from support.snapshot_kills import kills
from torch import nn

import pycoll
import pycoll.elastic.snapshot

MINUTE = 60.0


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--kills", type=int, default=500, help="number of kills; 0 skips this part")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    parser.add_argument(
        "--pairs", type=int, default=20, help="pairs of windows with and without a snapshot; 0 skips them"
    )
    parser.add_argument("--steps", type=int, default=25, help="steps per window; a snapshot must finish within it")
    parser.add_argument("--width", type=int, default=1024, help="width of each layer")
    parser.add_argument("--depth", type=int, default=16, help="number of layers")
    parser.add_argument("--batch", type=int, default=64, help="batch size per rank")
    parser.add_argument("--directory", help="where to write files (default: a temporary folder)")
    args = parser.parse_args()
    document: dict[str, Any] = {
        "schema": "pycoll-snapshots/1",
        "command": " ".join(["python bench/run.py snapshots", *sys.argv[1:]]).partition(" --json")[0],
        "environment": machine.summary(),
        "settings": settings_of(args, "directory"),
    }
    with tempfile.TemporaryDirectory(prefix="pycoll-bench-", dir=args.directory) as folder:
        if args.kills:
            document["kills"] = count_kills(Path(folder), args)
        if args.pairs:
            document["cost"] = cost(Path(folder), args)
    if args.json:
        write(args.json, document)
    sys.exit(bool(args.kills and document["kills"]["wrong"]))


def count_kills(folder: Path, args: argparse.Namespace) -> dict[str, int]:
    counts = {"count": 0, "wrong": 0, "while_writing": 0}
    for kill in kills(folder, args.kills, args.seed):
        counts["count"] += 1
        counts["while_writing"] += bool(kill.left)
        if not kill.right:
            counts["wrong"] += 1
            print(f"kill {counts['count']}: {kill}", flush=True)
    print(
        f"{counts['count']} kills, {counts['while_writing']} of them with a snapshot half written: "
        f"{counts['wrong']} times not the last complete one",
        flush=True,
    )
    return counts


def cost(folder: Path, args: argparse.Namespace) -> dict[str, Any]:
    result = folder / "cost.json"
    windows = 2 * args.pairs + 1
    ranks = run_forked(2, lambda comm: train(comm, args, folder, result), timeout=windows * 120, op_timeout=120)
    if any(rank.code for rank in ranks):
        sys.exit("".join(rank.output for rank in ranks))
    found = json.loads(result.read_text())
    pairs = found["pairs"]
    low, middle, high = statistics.quantiles([pair["seconds"] for pair in pairs], n=4)
    found["overhead_percent"] = [100 * each / MINUTE for each in (low, middle, high)]
    blocked, cpu, written = (statistics.median(pair[what] for pair in pairs) for what in ("blocked", "cpu", "written"))
    print(
        f"{found['bytes'] / 1e6:.0f} MB a snapshot, steps of {1e3 * found['step_seconds']:.0f} ms: save() takes "
        f"{1e3 * blocked:.0f} ms, {written:.2f} s until it is complete, {cpu:.2f} s of a core on each rank.\n"
        f"Training is later by {middle:.2f} s ({low:.2f} to {high:.2f}, quartiles of {len(pairs)}): "
        f"{100 * middle / MINUTE:.2f} % at one a minute"
    )
    return found


def train(comm: pycoll.Communicator, args: argparse.Namespace, folder: Path, result: Path) -> None:
    """Goes through all windows; rank 0 writes down what it saw."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    layers = (layer for _ in range(args.depth) for layer in (nn.Linear(args.width, args.width), nn.ReLU()))
    model = nn.Sequential(*layers)
    optimizer = pycoll.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model.named_parameters())
    snapshot = pycoll.Snapshot(model, optimizer, directory=folder / "cost")
    x = torch.randn(args.batch, args.width)

    def window(save: bool) -> dict[str, float]:
        comm.barrier()
        begin, cpu, blocked, written = time.perf_counter(), time.process_time(), 0.0, 0.0
        for step in range(args.steps):
            if save and step == 0:
                snapshot.save(step)
                blocked = time.perf_counter() - begin
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            if save and not written and not snapshot.writing:
                written = time.perf_counter() - begin
        comm.barrier()
        seconds = time.perf_counter() - begin
        if save and not written:
            raise SystemExit("a window is too short for a snapshot: give more --steps")
        return {"seconds": seconds, "blocked": blocked, "cpu": time.process_time() - cpu, "written": written}

    window(True)  # memory and imports of the first one
    order, pairs, without = random.Random(args.seed), [], []
    for _ in range(args.pairs):
        first = order.random() < 0.5
        found = {save: window(save) for save in (first, not first)}
        more = {what: found[True][what] - found[False][what] for what in ("seconds", "cpu")}
        pairs.append({**found[True], **more})
        without.append(found[False]["seconds"] / args.steps)
    snapshot.close()
    if comm.rank == 0:
        newest = max((folder / "cost").iterdir())
        nbytes = sum(path.stat().st_size for path in newest.iterdir())
        text = {"bytes": nbytes, "step_seconds": statistics.median(without), "pairs": pairs}
        result.write_text(json.dumps(text))
