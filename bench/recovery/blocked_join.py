"""What a rank that cannot reach one member costs a job by asking to join, and how soon it is in afterwards. Needs root.

    sudo .venv/bin/python bench/run.py blocked_join --json out/blocked_join.json
    sudo PYCOLL_SECURE=1 PYCOLL_PORT=40022 .venv/bin/python bench/run.py blocked_join --ways rejoin

Three members on a host each (tools/hosts) sleep 10 ms, sum and call grow() in every step. A rank on a fourth host asks
to join, by PYCOLL_JOIN, rejoin() or a Handover, while a firewall (nft) is between it and one member. "contact" drops
the packets of the member in PYCOLL_JOIN. The delay is rank 0's longest step meanwhile, less its median one.

JSON: {"schema": "pycoll-blocked-join/1", "environment", "settings", "results": [{"way", "fault", "steps",
"step_seconds" (median), "delay_seconds", "join_seconds" (after the firewall has gone)}]}
"""

import importlib
import itertools
import json
import os
import secrets
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from harness.command import fail, parser_with_json
from harness.document import save, settings_of
from harness.hosts import Forks, Hosts, failure_of, output_of, require_hosts
from harness.targets import Targets

import pycoll

MEMBERS = 3  # The newcomer has the next host.
LIMIT = 60.0  # seconds for each stage
WAYS = ("join", "rejoin", "handover")
#: The pairs of source and target, and what the target does with their packets.
FAULTS = {
    "drop": ([(1, MEMBERS), (MEMBERS, 1)], "drop"),
    "reject": ([(1, MEMBERS), (MEMBERS, 1)], "tcp flags & rst == 0 reject with tcp reset"),
    "one-way": ([(1, MEMBERS)], "drop"),
    "contact": ([(0, MEMBERS), (MEMBERS, 0)], "drop"),
}


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS, help="ways to join (default: all)")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS), help="firewalls (default: all)")
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of each fault")
    args = parser.parse_args()
    require_hosts()
    os.environ.setdefault("PYCOLL_SECRET", secrets.token_hex(16))
    if "handover" in args.ways:
        importlib.import_module("pycoll.elastic.handover")  # Otherwise each rank would import torch.
    targets, results = Targets(), []
    for way, fault in itertools.product(args.ways, args.faults):
        results.append(row := measure(way, fault, args.seconds))
        targets.check(f"{way}, {fault}: longest delay of {row['steps']} steps, s", row["delay_seconds"], most=0.2)
        targets.check(f"{way}, {fault}: joined after, s", row["join_seconds"], least=0, most=2)
    save(args.json, "pycoll-blocked-join/1", settings=settings_of(args), results=results)
    targets.exit()


def measure(way: str, fault: str, seconds: float) -> dict[str, Any]:
    with ExitStack() as stack:
        hosts = stack.enter_context(Hosts(MEMBERS + 1))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ranks = stack.enter_context(Forks(hosts, range(MEMBERS + 1), partial(be_rank, way, folder)))
        if not appears(folder / "address"):
            fail(f"the job did not start: {failure_of(ranks.wait(0))}")
        with firewall(hosts, fault):
            (folder / "cut").touch()
            begin = time.monotonic()
            time.sleep(seconds)
            healed = time.monotonic()
        output_of("a rank", results := ranks.wait(LIMIT))
    ends = np.array(json.loads(results[0].stdout))
    # The last step admits the newcomer. Only its part before the end of the fault counts as a delay.
    steps = np.diff([*ends[:-1], healed])[(ends[1:] > begin) & (ends[:-1] < healed)]
    median = float(np.median(steps))
    figures = {"step_seconds": median, "delay_seconds": steps.max() - median, "join_seconds": ends[-1] - healed}
    return {"way": way, "fault": fault, "steps": len(steps), **figures}


@contextmanager
def firewall(hosts: Hosts, fault: str) -> Iterator[None]:
    def nft(host: int, script: str) -> None:
        subprocess.run(["ip", "netns", "exec", hosts.names[host], "nft", script], check=True, timeout=30)

    pairs, verdict = FAULTS[fault]
    table = "add table ip cut; add chain ip cut arrivals { type filter hook input priority 0; }"
    for source, target in pairs:
        nft(target, f"{table}; add rule ip cut arrivals ip saddr {hosts.address(source)} {verdict}")
    yield
    for _, target in pairs:
        nft(target, "delete table ip cut")


def appears(file: Path) -> bool:
    deadline = time.monotonic() + LIMIT
    while not file.exists() and time.monotonic() < deadline:
        time.sleep(0.01)
    return file.exists()


def be_rank(way: str, folder: Path, rank: int) -> None:
    os.environ.update(WORLD_SIZE=str(MEMBERS + (way == "rejoin")), PYCOLL_FLIGHT_DIR=str(folder))
    if rank == MEMBERS and way != "rejoin" and appears(folder / "cut"):
        os.environ["PYCOLL_JOIN"] = (folder / "address").read_text()
    comm = pycoll.init(on_failure="continue", wait=way != "handover")
    grow = comm.grow
    if way == "handover":
        import torch

        torch.manual_seed(0)
        grow = partial(pycoll.Handover(model=torch.nn.Linear(8, 8), comm=comm).grow, 0)
    if rank < MEMBERS or way != "join":
        grow()
    if rank == MEMBERS and way == "rejoin":
        comm.rejoin(wait=False)  # It leaves the job, which is no part of the measurement.
        appears(folder / "cut")
        comm.rejoin()
    elif rank < MEMBERS:
        comm.barrier()
    if rank == 0:
        (folder / "address").write_text(comm.join_address)
    ends = [time.monotonic()]
    while comm.size == MEMBERS:
        time.sleep(0.01)
        comm.allreduce(np.ones(1))
        grow()
        ends.append(time.monotonic())
    print(json.dumps(ends))
    comm.close()
