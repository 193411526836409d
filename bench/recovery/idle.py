"""The CPU time of an idle rank, beside Gloo. Each rank has a network namespace of its own, so this needs root.

    sudo .venv/bin/python bench/run.py idle --json out/idle.json

Ranks check one all-reduce before and one after they sleep. The figure is the mean over ranks of all their threads' CPU
time during the sleep, and the median of alternating turns. The exit code is 1 if pycoll uses more than Gloo.
"""

import os
import statistics
import time
from functools import partial

import torch
import torch.distributed as dist
from harness import machine
from harness.command import parser_with_json
from harness.document import save
from harness.gloo import init_gloo
from harness.hosts import require_hosts, run_forks
from harness.targets import Targets

import pycoll

SETTLE = 2.0  # seconds before and after the measurement, in which other ranks may still be busy


def be_rank(library: str, ranks: int, seconds: float, rank: int) -> float:
    if library == "gloo":
        os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
        init_gloo()
        allreduce = dist.all_reduce
    else:
        allreduce = pycoll.init().allreduce
    x = torch.ones(1)
    allreduce(x)
    time.sleep(SETTLE)
    before = time.process_time()
    time.sleep(seconds)
    used = time.process_time() - before
    time.sleep(SETTLE)
    allreduce(x)
    if x.item() != ranks**2:
        raise AssertionError(f"rank {rank} got the sum {x.item()}, wanted {ranks**2}")
    time.sleep(SETTLE)
    return 100 * used / seconds


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--ranks", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement")
    parser.add_argument("--turns", type=int, default=3)
    args = parser.parse_args()
    require_hosts()
    turns: dict[str, list[float]] = {"pycoll": [], "gloo": []}
    for _ in range(args.turns):
        for library, found in turns.items():
            body = partial(be_rank, library, args.ranks, args.seconds)
            found.append(statistics.mean(run_forks(range(args.ranks), body, args.seconds + 120)))
            print(f"{library}: {found[-1]:.3f} % of a core", flush=True)
    if args.json:
        environment = machine.summary() | {"torch": torch.__version__}
        save(args.json, "pycoll-idle/1", environment, ranks=args.ranks, seconds=args.seconds, percent_of_core=turns)
    targets = Targets()
    targets.check(
        "CPU time relative to Gloo", statistics.median(turns["pycoll"]) / statistics.median(turns["gloo"]), most=1
    )
    targets.exit()
