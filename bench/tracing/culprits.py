"""Injects faults into a job on four hosts, and checks how soon `pycoll top` names the cause. Needs root.

    python bench/run.py culprits --count 500 --json out/culprits.json

A straggler is 30 to 100 ms late to one call of each step. A hang lasts until it is named. A mismatch is one call with
an element less. A slow link has 100 to 200 Mbit/s towards one host, where the others have 10 Gbit/s. A slow codec runs
without vector instructions. The first verdict after the fault counts: its kind, rank and operation must be right,
within 1 s or 3 steps. Between two faults there is a view without any, in which a verdict is a false alarm.
The exit code is 1 if the target is missed for a kind.
"""

import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import numpy as np
from harness.command import parser_with_json
from harness.document import save
from harness.hosts import Hosts, as_ranks, require_hosts
from harness.launch import PYCOLL, rank_command
from harness.processes import ProcessTree

from tracing.culprits_rank import CALLS, END, KINDS, NONE, ORDER

RANKS, PATIENCE = 4, 3.0  # seconds until a fault counts as not named
HANG = 50.0  # the same of a hang


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--count", type=int, default=500, help="number of faults, cycling through the five kinds")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    parser.add_argument("--target", type=float, default=0.95, help="fraction that must be diagnosed correctly in time")
    args = parser.parse_args()
    require_hosts()
    trials = run(args.count, random.Random(args.seed))
    results = [summary(kind, [each for each in trials if each["kind"] == kind]) for kind in KINDS[: args.count]]
    print(*map(json.dumps, results), sep="\n")
    missed = [each for each in trials if not (each["right"] and each["in_time"])]
    save(args.json, "pycoll-culprits/1", seed=args.seed, results=results, missed=missed)
    sys.exit(any(row["right_in_time"] < args.target * row["count"] for row in results))


def run(count: int, draw: random.Random) -> list[dict[str, Any]]:
    with Hosts(RANKS, "10gbit") as hosts, tempfile.TemporaryDirectory() as folder:
        order = np.memmap(f"{folder}/order", ORDER, "w+", shape=())
        order["kind"] = NONE
        variables = {"PYCOLL_HEARTBEAT": "5", "PYCOLL_FLIGHT_DIR": folder}
        commands = as_ranks(hosts, [rank_command("tracing/culprits_rank.py", f"{folder}/order")] * RANKS)
        ranks = [ProcessTree(hosts.on(rank, command), variables) for rank, command in enumerate(commands)]
        wait_for_steps(order, 5)
        top = hosts.on(RANKS - 1, [*PYCOLL, "top", "--json"])
        views = map(json.loads, subprocess.Popen(top, stdout=subprocess.PIPE).stdout or ())
        trials = [trial(i % len(KINDS), draw, hosts, order, views) for i in range(count)]
        order["kind"] = END
        assert not any(rank.wait(30) for rank in ranks)
    return trials


def wait_for_steps(order: np.ndarray, steps: int) -> None:
    goal, deadline = order["step"] + steps, time.monotonic() + 60
    while order["step"] < goal:
        assert time.monotonic() < deadline, "the job does not go on"
        time.sleep(0.02)


def trial(kind: int, draw: random.Random, hosts: Hosts, order: np.ndarray, views: Iterator[Any]) -> dict[str, Any]:
    calm = time.time()
    alarm = next(view for view in views if view["time"] > calm)["verdict"]
    time.sleep(draw.uniform(0, 0.5))  # at any moment between two views
    name, rank = KINDS[kind], draw.randrange(RANKS)
    call = {"slow codec": 1, "slow link": 0}.get(name, draw.randrange(len(CALLS)))
    with hosts.slowed(rank, f"{draw.randint(100, 200)}mbit") if name == "slow link" else nullcontext():
        since = time.time() if name == "slow link" else 0
        order["rank"], order["call"], order["seconds"] = rank, call, draw.uniform(0.03, 0.1)
        order["since"], order["first_step"], order["kind"] = since, order["step"], kind
        later = (view for view in views if 0 < order["since"] < view["time"])
        patience = HANG if name == "hang" else PATIENCE
        view = next(view for view in later if view["verdict"] or view["time"] > order["since"] + patience)
        seconds, steps = float(view["time"] - order["since"]), int(order["step"] - order["first_step"])
        order["kind"] = NONE
    wait_for_steps(order, 5)
    if name == "mismatch":  # it is shown for a second
        time.sleep(max(order["since"] + 1.1 - time.time(), 0))
    said = view["verdict"] or {"kind": "", "ranks": [], "operation": "", "sentence": ""}
    wanted = CALLS[:2] if name == "slow link" else [CALLS[call]]  # both allreduces cross the link
    right = (said["kind"], said["ranks"]) == (name, [rank]) and said["operation"].partition(" (")[0] in wanted
    found = {"kind": name, "rank": rank, "call": CALLS[call], "said": said["sentence"], "seconds": seconds}
    found |= {"right": right, "in_time": seconds <= 1 or (name != "hang" and steps < 3), "false_alarm": alarm}
    if alarm or not (right and found["in_time"]):
        print(found, file=sys.stderr)
    return found


def summary(kind: str, trials: list[dict[str, Any]]) -> dict[str, Any]:
    seconds = [each["seconds"] for each in trials]
    return {
        "kind": kind,
        "count": len(trials),
        "named": sum(bool(each["said"]) for each in trials),
        "right": sum(each["right"] for each in trials),
        "right_in_time": sum(each["right"] and each["in_time"] for each in trials),
        "false_alarms": sum(bool(each["false_alarm"]) for each in trials),
        "median_seconds": round(float(np.median(seconds)), 3),
        "most_seconds": round(max(seconds), 3),
    }
