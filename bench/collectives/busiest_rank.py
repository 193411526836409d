"""The busiest rank's CPU time in a call, on hosts of many ranks, beside mpi4py in the same processes. Needs root.

    sudo .venv/bin/python bench/run.py busiest_rank --json out/busiest-rank.json

Where ranks share cores, a call's duration is the work of all of them, but a cluster waits for the busiest one. A rank's
CPU time includes its polling. The libraries take turns over an unlimited link, with their defaults, and medians count.
The exit code is 1 if a target is missed.

{"schema": "pycoll-busiest-rank/1", "environment", "settings", "versions",
 "results": [{"call", "bytes", "pycoll_us", "mpi4py_us"}]}
"""

import argparse
import itertools
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
from harness import machine
from harness.buffers import allocate
from harness.calls import Checked
from harness.command import parser_with_json, sizes
from harness.document import save, settings_of
from harness.hosts import Hosts, output_of, require_hosts
from harness.launch import ONE_THREAD, rank_command
from harness.libraries import Mpi4py, Pycoll
from harness.targets import Targets
from harness.turns import take_turns

import pycoll


def measure(comm: pycoll.Communicator, name: str, nbytes: int, rounds: int) -> dict[str, Any]:
    count, calls = max(nbytes // 4 // comm.size, 1) * comm.size, min(max((1 << 20) // nbytes, 2), 16)
    x, out = (allocate("numpy-float32", count, None) for _ in range(2))
    cases = [Checked(library, name, x, out) for library in (Pycoll(comm), Mpi4py())]

    def sample(case: Checked) -> float:
        if not case.check():
            raise SystemExit(f"{name}: rank {comm.rank} got a wrong result for {nbytes} bytes")
        comm.barrier()
        begin = time.process_time()
        for _ in range(calls):
            case.call()
        return (time.process_time() - begin) / calls

    ours, theirs = 1e6 * np.median(comm.allreduce(take_turns(cases, rounds, sample, rotate=True), "max"), 0)
    return {"call": name, "bytes": nbytes, "pycoll_us": ours, "mpi4py_us": theirs}


def run_rank(args: argparse.Namespace) -> None:
    versions, comm = [Mpi4py().version], pycoll.init()
    cells = itertools.product(("allreduce", "alltoall"), args.sizes)
    results = [measure(comm, name, nbytes, args.rounds) for name, nbytes in cells]
    if comm.rank == 0:
        print(json.dumps({"versions": [*versions, Pycoll(comm).version], "results": results}))


def main() -> None:
    parser, targets = parser_with_json(__doc__), Targets()
    parser.add_argument("--hosts", type=int, default=2, help="emulated hosts")
    parser.add_argument("--each", type=int, default=16, help="ranks on each host")
    parser.add_argument("--sizes", type=sizes, default="16K,64K,128K,512K,1M,4M", help="of each rank's array")
    parser.add_argument("--rounds", type=int, default=7, help="timed turns of each library")
    args = parser.parse_args()
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        return run_rank(args)
    require_hosts()
    environment, program = machine.summary(), rank_command("run.py", "busiest_rank", *sys.argv[1:])
    with Hosts(args.hosts, "none") as hosts:
        done = hosts.run(hosts.ranks(Path(sys.prefix), args.each, program), 600, ONE_THREAD)
    found = json.loads(output_of("mpirun", [done]).splitlines()[-1])
    for each in found["results"]:
        what = "{call} of {bytes} bytes: {pycoll_us:.0f} µs over mpi4py's {mpi4py_us:.0f}".format_map(each)
        targets.check(what, each["pycoll_us"] / each["mpi4py_us"], most=1.2)
    save(args.json, "pycoll-busiest-rank/1", environment, settings=settings_of(args), **found)
    return targets.exit()
