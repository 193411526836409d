"""What it takes to let a rank into a training that is under way on other hosts, with pycoll.Handover.

    sudo .venv/bin/python bench/newcomer.py --json out.json

Hosts with a link each (tools/hosts) train a network whose state, with Adam's, has --megabytes. Then one more joins.
Printed: how fast it fetched the state, beside what plain TCP carries on such a link; how long a step of the others took
before and meanwhile; and how long they waited in the step that let it in. At the end all must have the same parameters.

JSON: {"schema": "pycoll-newcomer/1", "environment", "settings", "results": [{"codec", "fetched_bytes", "fetch_seconds",
"steps_taken", "different_bytes", "wait_seconds", "step_seconds": [median before, mean meanwhile]}]}
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from document import environment, write

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tools" / "hosts"))

from hosts import Hosts, missing  # noqa: E402

TCP = 0.955  # of a link's rate, that a plain TCP connection carries here: bench/hosts_socket.py


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--megabytes", type=int, default=100, help="of state (100)")
    parser.add_argument("--members", type=int, default=3, help="hosts that train (3)")
    parser.add_argument("--gbit", type=int, default=1, help="of each link (1)")
    parser.add_argument("--compute", type=float, default=1, help="seconds that a step sleeps, as if for a GPU (1)")
    parser.add_argument("--times", type=int, default=3)
    parser.add_argument("--json", metavar="FILE", help="write results there as well")
    args = parser.parse_args()
    if why := missing():
        sys.exit(f"bench/newcomer.py: {why}")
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
    if args.json:
        settings = {key: value for key, value in vars(args).items() if key != "json"}
        head = {"schema": "pycoll-newcomer/1", "environment": environment(), "settings": settings}
        write(args.json, {**head, "results": results})


def once(args: argparse.Namespace, codec: str) -> dict[str, Any]:
    """Three or so train, and one more joins."""
    size = args.members
    with Hosts(size + 1, f"{args.gbit}gbit") as hosts, tempfile.TemporaryDirectory() as folder:
        script = [sys.executable, str(ROOT / "bench" / "newcomer_rank.py")]
        script += [codec, folder, str(size), str(args.megabytes), str(args.compute)]
        job = [f"WORLD_SIZE={size}", f"MASTER_ADDR={hosts.names[0]}", "MASTER_PORT=29511"]
        processes = [start(hosts, rank, [*job, f"RANK={rank}"], script) for rank in range(size)]
        address, until = Path(folder, "address"), time.monotonic() + 60
        while not address.exists():
            if time.monotonic() > until:
                sys.exit("bench/newcomer.py: the ranks have not begun within a minute")
            time.sleep(0.05)
        processes.append(start(hosts, size, [f"PYCOLL_JOIN={address.read_text()}"], script))
        rows = [json.loads(process.communicate(timeout=240)[0]) for process in processes]
    if len({row["parameters"] for row in rows}) != 1:
        sys.exit(f"bench/newcomer.py: ranks have different parameters at the end: {rows}")
    return {
        **{name: rows[-1][name] for name in ("fetched_bytes", "fetch_seconds", "steps_taken", "different_bytes")},
        "wait_seconds": max(row["seconds"] for row in rows[:-1]),
        "step_seconds": [statistics.median(rows[0]["before"]), statistics.mean(rows[0]["meanwhile"])],
    }


def start(hosts: Hosts, host: int, environment: list[str], script: list[str]) -> subprocess.Popen[str]:
    line = hosts.on(host, ["env", "OMP_NUM_THREADS=1", *environment, *script])
    return subprocess.Popen(line, stdout=subprocess.PIPE, text=True)


if __name__ == "__main__":
    main()
