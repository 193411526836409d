"""Throughput of a 32 MiB MPI exchange between two hosts, by segment size and segments in flight. Needs root.

    sudo .venv/bin/python bench/run.py hosts_segments [RATE]      prints Gbit/s of payload each way; RATE is 1gbit

Plain MPI_Isend and MPI_Irecv, tested in the order posted, as a transport does. Segments and depth of
csrc/transport/mpi/mpi.cc come from here.
"""

import argparse
import os
import time

import numpy as np
from harness.command import parser_of
from harness.hosts import Hosts, mpirun, output_of, require_hosts
from harness.launch import rank_command

BYTES = 32 << 20
SEGMENTS = (15, 30, 60, 128, 256, 1024, 4096)  # KiB
DEPTHS = (2, 4, 16, 64)
TURNS = 3


def exchange(segment: int, depth: int) -> float:
    """Seconds, of the slower rank."""
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    peer, sent, landing = 1 - comm.rank, np.ones(BYTES, np.uint8), np.empty(BYTES, np.uint8)
    taken = []
    for _ in range(TURNS):
        comm.Barrier()
        begin, flights = time.perf_counter(), []
        for at in range(0, BYTES, segment):
            if len(flights) == depth:
                finish(flights.pop(0))
            part = slice(at, at + segment)
            flights.append((comm.Irecv(landing[part], peer), comm.Isend(sent[part], peer)))
        for flight in flights:
            finish(flight)
        taken.append(comm.allreduce(time.perf_counter() - begin, MPI.MAX))
    return sorted(taken)[TURNS // 2]


def finish(flight) -> None:
    for request in flight:
        while not request.Test():
            os.sched_yield()  # the kernel's own threads that deliver packets share the cores


def rank() -> None:
    from mpi4py import MPI

    for segment in SEGMENTS:
        times = [exchange(segment << 10, depth) for depth in DEPTHS]
        if MPI.COMM_WORLD.rank == 0:
            cells = (f"{BYTES * 8 / seconds / 1e9:>9.3f}" for seconds in times)
            print(f"{segment:>6} KiB {''.join(cells)}", flush=True)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("rate", nargs="?", default="1gbit", help="link rate")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        rank()
        return
    require_hosts()
    with Hosts(2, args.rate) as hosts:
        result = mpirun(hosts, rank_command("run.py", "hosts_segments", "--rank"), 300)
    print(f"# {args.rate}; segments in flight: {', '.join(map(str, DEPTHS))}")
    print(output_of("the exchange", [result]), end="")
