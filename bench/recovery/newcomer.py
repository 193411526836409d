"""Time for a rank to join a running training job and fetch its state with pycoll.Handover. Needs root.

    sudo .venv/bin/python bench/run.py newcomer --json out.json

Hosts with a link each (tools/hosts) train a network whose state, with Adam's, has --megabytes. Then one more joins.
Printed: how fast it fetched the state, beside what plain TCP carries on such a link; how long a step of the others took
before and meanwhile; and how long they waited in the step that let it in. At the end all must have the same parameters.

JSON: {"schema": "pycoll-newcomer/1", "environment", "settings", "results": [{"codec", "fetched_bytes", "fetch_seconds",
"steps_taken", "different_bytes", "wait_seconds", "step_seconds": [median before, mean meanwhile]}]}
"""

import argparse
import json
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from harness.command import fail, parser_with_json
from harness.document import save, settings_of
from harness.hosts import Hosts, as_ranks, require_hosts
from harness.launch import ONE_THREAD, rank_command
from harness.processes import ProcessTree

TCP = 0.955  # of a link's rate, that a plain TCP connection carries here: bench/collectives/hosts_socket.py


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--megabytes", type=int, default=100, help="size of the model and optimizer state")
    parser.add_argument("--members", type=int, default=3, help="number of hosts before the join")
    parser.add_argument("--gbit", type=int, default=1, help="link rate in Gbit/s")
    parser.add_argument("--compute", type=float, default=1, help="simulated compute time per step, in seconds")
    parser.add_argument("--times", type=int, default=3, help="number of joins per codec")
    args = parser.parse_args()
    require_hosts()
    results = []
    for codec in ("dense", "int8", "topk:0.01"):
        for _ in range(args.times):
            row = {"codec": codec, **once(args, codec)}
            results.append(row)
            share = row["fetched_bytes"] / row["fetch_seconds"] / (args.gbit * 1e9 / 8)
            (before, meanwhile), different = row["step_seconds"], row["different_bytes"] / 1e6
            print(
                f"{codec:9} {row['fetched_bytes'] / 1e6:.0f} MB in {row['fetch_seconds']:.2f} s, {share:.0%} of the "
                f"line ({share / TCP:.0%} of TCP); {row['steps_taken']} steps and {different:.1f} MB after that; "
                f"others: a step {before:.2f} s, meanwhile {meanwhile:.2f} s; waited {row['wait_seconds']:.2f} s",
                flush=True,
            )
    save(args.json, "pycoll-newcomer/1", settings=settings_of(args), results=results)


def once(args: argparse.Namespace, codec: str) -> dict[str, Any]:
    """Three or so train, and one more joins."""
    size = args.members
    with Hosts(size + 1, f"{args.gbit}gbit") as hosts, tempfile.TemporaryDirectory() as folder:
        script = rank_command("recovery/newcomer_rank.py", codec, folder, size, args.megabytes, args.compute)
        processes = [start(hosts, rank, command) for rank, command in enumerate(as_ranks(hosts, [script] * size))]
        address, until = Path(folder, "address"), time.monotonic() + 60
        while not address.exists():
            if time.monotonic() > until:
                fail("the ranks have not begun within a minute")
            time.sleep(0.05)
        processes.append(start(hosts, size, script, PYCOLL_JOIN=address.read_text()))
        rows = [json.loads(process.communicate(timeout=240)[0]) for process in processes]
    if len({row["parameters"] for row in rows}) != 1:
        fail(f"ranks have different parameters at the end: {rows}")
    return {
        **{name: rows[-1][name] for name in ("fetched_bytes", "fetch_seconds", "steps_taken", "different_bytes")},
        "wait_seconds": max(row["seconds"] for row in rows[:-1]),
        "step_seconds": [statistics.median(rows[0]["before"]), statistics.mean(rows[0]["meanwhile"])],
    }


def start(hosts: Hosts, host: int, command: list[str], **variables: str) -> ProcessTree:
    return ProcessTree(hosts.on(host, command), ONE_THREAD | variables, stdout=subprocess.PIPE, text=True)
