"""Failure detection time over TCP when a rank is killed, stopped or disconnected. Needs root.

    sudo .venv/bin/python bench/run.py hosts_lost --count 200 --json out.json
    sudo .venv/bin/python bench/run.py hosts_lost --calm 3600    # nobody is lost, all compute: is there a false alarm?

Each time a rank on each of four hosts (tools/hosts) sums arrays of random lengths, until at a random moment one of them
is lost. The others must raise PeerFailed and name it, shrink the group, and sum 4 MiB; every sum is checked. Printed
for each kind: how often, what went wrong, and the milliseconds from the loss to when the last of the others, who share
this machine's cores, knew, and had its sum.

JSON: {"schema": "pycoll-hosts-lost/1", "environment", "settings", "results": [{"kind", "count", "silent" (nobody said
anything for ten seconds), "wrong", "ms": [...], "sum_ms": [...]}]}
"""

import argparse
import os
import random
import select
import sys
import time
from functools import partial
from typing import Any

import numpy as np
from harness.command import parser_with_json
from harness.deaths import times_of
from harness.document import save, settings_of
from harness.hosts import Forks, Hosts, failure_of, require_hosts, run_forks
from harness.targets import Targets

from recovery.hosts_lost_rank import LIMIT, false_alarm, sum_and_recover

KINDS = ("killed", "stopped", "cut off")
TARGETS = {"killed": 100, "stopped": 600, "cut off": 600}  # milliseconds until all know, p99; else the exit code is 1


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--count", type=int, default=200, help="number of failures of each kind")
    parser.add_argument(
        "--calm", type=float, metavar="SECONDS", help="inject nothing, and count false alarms for this long"
    )
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="kinds of failure (default: all)")
    parser.add_argument("--hosts", type=int, default=4, help="number of hosts")
    parser.add_argument("--rate", default="1gbit", help="link rate")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    args = parser.parse_args()
    require_hosts()
    os.environ.setdefault("PYCOLL_HEARTBEAT", "0.25")  # By default a silent rank is waited for until the timeout.
    if args.calm:
        ends = run_forks(range(args.hosts), partial(false_alarm, args.calm), args.calm + 60, args.rate)
        alarms = list(filter(None, ends))
        print(f"{args.calm:g} s, {args.hosts} hosts: {len(alarms)} false alarms", *alarms)
        sys.exit(bool(alarms))
    with Hosts(args.hosts, args.rate) as hosts:
        results = [measure(hosts, kind, args) for kind in args.kinds]
    targets = Targets()
    for row in results:
        ms = row["ms"]
        median, late = np.percentile(ms, [50, 99]) if ms else (0.0, 0.0)
        print(
            f"{row['kind']:8} {row['count']:4} times: {row['silent']} not noticed, {row['wrong']} wrong; known to all "
            f"within {median:.1f} ms (median), {late:.1f} (p99), {max(ms, default=0):.1f} (most)"
        )
        targets.check(f"{row['kind']}: ms until all know, p99", late, most=TARGETS[row["kind"]])
        median, late = np.percentile(row["sum_ms"], [50, 99]) if row["sum_ms"] else (0.0, 0.0)
        print(f"{'':8} their next sum after {median:.1f} ms (median), {late:.1f} (p99)")
    save(args.json, "pycoll-hosts-lost/1", settings=settings_of(args), results=results)
    wrong = any(row["silent"] or row["wrong"] for row in results)
    targets.want("every loss is noticed, and every sum is right", not wrong)
    targets.exit()


def measure(hosts: Hosts, kind: str, args: argparse.Namespace) -> dict[str, Any]:
    result: dict[str, Any] = {"kind": kind, "count": args.count, "silent": 0, "wrong": 0, "ms": [], "sum_ms": []}
    for number in range(args.count):
        times, output = trial(hosts, kind, random.Random(f"{args.seed}:{kind}:{number}"))
        if "wrong" in times or "fault" not in times or len(times.get("recovered", ())) < hosts.count - 1:
            result["silent" if "silent" in times else "wrong"] += 1
            print(f"{kind}, failure {number}: {output}", file=sys.stderr)
            continue
        for name, event in (("ms", "raised"), ("sum_ms", "recovered")):
            result[name].append(1e3 * (max(times[event]) - times["fault"][0]))
    return result


def trial(hosts: Hosts, kind: str, draw: random.Random) -> tuple[dict[str, list[float]], str]:
    """When the ranks wrote each event, and how they ended. A survivor that hangs counts as silent."""
    victim, deadline, death = draw.randrange(hosts.count), time.monotonic() + 3 * LIMIT, {}
    with Forks(hosts, range(hosts.count), partial(sum_and_recover, kind, victim, draw)) as ranks:
        if kind == "killed":  # A kill counts from when the connections are closed.
            with open(os.pidfd_open(ranks.pids[victim]), "rb") as process:
                select.select([process], [], [], 3 * LIMIT)
            death["fault"] = [time.monotonic()]
        while ranks.running() > (kind == "stopped") and time.monotonic() < deadline:
            time.sleep(0.02)
        ends = ranks.wait(0)
    times = times_of("".join(end.stdout for end in ends))
    if any(end.returncode is None for rank, end in enumerate(ends) if rank != victim):
        times["silent"] = [deadline]
    return times | death if "fault" in times else times, failure_of(ends)
