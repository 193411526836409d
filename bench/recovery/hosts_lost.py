"""Failure detection time over TCP when a rank is killed, stopped or disconnected. Needs root.

    sudo .venv/bin/python bench/hosts_lost.py --count 200 --json out.json
    sudo .venv/bin/python bench/hosts_lost.py --calm 3600    # nobody is lost, all compute: is there a false alarm?

Each time a rank on each of four hosts (tools/hosts) sums arrays of random lengths, until at a random moment one of them
is lost. The others must raise PeerFailed and name it, shrink the group, and sum 4 MiB; every sum is checked. Printed
for each kind: how often, what went wrong, and the milliseconds from the loss to when the last of the others, who share
this machine's cores, knew, and had its sum.

JSON: {"schema": "pycoll-hosts-lost/1", "environment", "settings", "results": [{"kind", "count", "silent" (nobody said
anything for ten seconds), "wrong", "ms": [...], "sum_ms": [...]}]}
"""

from __future__ import annotations

import json
import os
import sys
from collections import defaultdict
from typing import Any

import numpy as np
from harness.command import parser_with_json
from harness.document import save, settings_of
from harness.hosts import Hosts, output_of, require_hosts, run_on_each
from harness.launch import rank_command
from harness.targets import Targets

from recovery.hosts_lost_rank import KINDS, LIMIT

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
    with Hosts(args.hosts, args.rate) as hosts:
        if args.calm:
            rows = start(hosts, args.calm, "calm", str(args.calm))
            alarms = [row["what"] for row in rows if row["what"] != "calm"]
            print(f"{args.calm:g} s, {args.hosts} hosts: {len(alarms)} false alarms", *alarms)
            sys.exit(bool(alarms))
        os.environ["LOSSES"] = ",".join(args.kinds)
        times = args.count * len(args.kinds)
        rows = start(hosts, times * 3 * LIMIT, str(times), str(args.seed))
    results = [summary(kind, rows) for kind in args.kinds]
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
    wrong = any(row["silent"] or row["wrong"] or row["count"] != args.count for row in results)
    targets.want("every loss is noticed, and every sum is right", not wrong)
    targets.exit()


def start(hosts: Hosts, seconds: float, *how: str) -> list[dict[str, Any]]:
    """Runs the ranks, which should take at most `seconds`, and returns the events that they print."""
    commands = [rank_command("recovery/hosts_lost_rank.py", *how, host, *hosts.names) for host in range(hosts.count)]
    return [json.loads(line) for line in output_of("a host", run_on_each(hosts, commands, seconds + 60)).splitlines()]


def summary(kind: str, rows: list[dict[str, Any]]) -> dict[str, Any]:
    """Of each time: the moment of the loss, and what the others said."""
    lost = {row["time"]: row for row in rows if row["what"] == kind}
    others = defaultdict(list)
    for row in rows:
        if row["time"] in lost and row["what"] != kind:
            others[row["time"]].append(row)
    result: dict[str, Any] = {"kind": kind, "count": len(lost), "silent": 0, "wrong": 0, "ms": [], "sum_ms": []}
    for time, victim in lost.items():
        said = [row for row in others[time] if row["what"] == f"PeerFailed {victim['rank']}"]
        summed = [row for row in others[time] if row["what"] == "went on"]
        result["silent"] += any(row["what"] == "silent" for row in others[time])
        result["wrong"] += any(row["what"] != "silent" and row not in said + summed for row in others[time])
        if said:
            result["ms"].append(1e3 * (max(row["clock"] for row in said) - victim["clock"]))
        if len(summed) == len(said):
            result["sum_ms"].append(1e3 * (max(row["clock"] for row in summed) - victim["clock"]))
        else:
            result["wrong"] += 1
    return result
