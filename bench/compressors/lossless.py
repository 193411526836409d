"""Lossless compression between emulated hosts: torch.distributed on pycoll, beside Gloo and beside pycoll with it off.

    sudo .venv/bin/python bench/run.py lossless --json out/lossless.json

    sudo .venv/bin/python bench/run.py lossless --rates none --cases float32 noise short --stride 20 --rounds 101

    float32, bfloat16, autocast   all_reduce of a pretrained model's gradient, from 512 tokens on each rank
    noise, short                  all_reduce of 8 MiB of random integers; 200 of 1 KiB of a gradient
    ddp, fsdp2                    whole training steps in float32

The three take turns in one job, after a warm-up. Times are medians. pycoll's results must have the same bits with and
without compression, and be close to Gloo's. The script downloads the model. An existing --json file keeps the results
that this run does not replace.

JSON: {"schema": "pycoll-lossless/1", "environment", "settings", "results": [{"model", "hosts", "rate", "case",
"stride", "rounds", "seconds": {backend: s}, "bytes": {backend: bytes at the interface}}]}
"""

import argparse
import json
from typing import Any

from harness.command import parser_with_json, say
from harness.document import resume, save
from harness.gradients import KINDS, gradient
from harness.hosts import Hosts, as_ranks, output_of, require_hosts, run_on_each
from harness.launch import ONE_THREAD, rank_command
from harness.pretrained import MODELS
from harness.targets import Targets

SCHEMA = "pycoll-lossless/1"
SPEEDUPS = {"float32": 1.15, "bfloat16": 1.35, "autocast": 2}
KEY = ("model", "hosts", "rate", "case")


def main() -> None:
    args, targets = parse(), Targets()
    require_hosts()
    rows = resume(args.json, SCHEMA, {}).get("results", [])
    for rank in range(args.hosts):  # This fills the cache, since the hosts cannot download.
        gradient(args.model, "float32", rank), gradient(args.model, "autocast", rank)
    for rate in args.rates:
        for row in measure(rate, args):
            rows = [*(old for old in rows if any(old[name] != row[name] for name in KEY)), row]
            show(row, targets)
        save(args.json, SCHEMA, settings={}, results=rows)
    targets.exit()


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    add("--model", choices=MODELS, default="distilgpt2", help="pretrained model")
    add("--hosts", type=int, default=2, help="hosts, with one rank each")
    add("--rates", nargs="+", default=["1gbit", "100mbit"], help="link rates, or none")
    add("--cases", nargs="+", choices=[*KINDS, "noise", "short", "ddp", "fsdp2"], default=KINDS, help="see above")
    add("--stride", type=int, default=1, help="use one in so many chunks of the gradient")
    add("--rounds", type=int, default=3, help="turns of each backend")
    return parser.parse_args()


def measure(rate: str, args: argparse.Namespace) -> list[dict[str, Any]]:
    command = rank_command("compressors/lossless_rank.py", args.model, args.stride, args.rounds, *args.cases)
    variables = ONE_THREAD | {"GLOO_SOCKET_IFNAME": "eth0", "HF_HUB_OFFLINE": "1", "PYCOLL_LOSSLESS": "auto"}
    with Hosts(args.hosts, rate) as hosts:
        output = output_of("the ranks", run_on_each(hosts, as_ranks(hosts, [command] * args.hosts), 7200, variables))
    settings = {name: getattr(args, name) for name in ("model", "hosts", "stride", "rounds")} | {"rate": rate}
    return [settings | json.loads(line) for line in output.splitlines() if line.startswith("{")]


def show(row: dict[str, Any], targets: Targets) -> None:
    seconds, sent = row["seconds"], row["bytes"]
    times = ", ".join(f"{name} {value:.4g} s" for name, value in seconds.items())
    say(f"{row['rate']}, {row['case']}: {times}; {sent['off'] / sent['pycoll']:.3f} times fewer bytes")
    if row["rate"] == "none" or row["case"] in ("noise", "short"):
        targets.check("time relative to compression off", seconds["pycoll"] / seconds["off"], most=1.02)
    elif row["hosts"] == 2 and row["case"] in SPEEDUPS:
        targets.check("times as fast as Gloo", seconds["gloo"] / seconds["pycoll"], least=SPEEDUPS[row["case"]])
