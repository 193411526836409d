"""What idle and garbage connections to a job's ports cost it.

    pycoll run -q -n 2 --launcher env bench/strangers.py

A step is an allreduce of 1 MiB over TCP and a grow(). In every second round another process first makes 1,000
connections to each of rank 0's ports, and keeps them. Exits with 1 if a sum is wrong or a target is missed.
"""

from __future__ import annotations

import argparse
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

import numpy as np

import pycoll

MOST_SLOWER, MOST_MEGABYTES = 1.05, 10
STRANGER = """
import os, resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
kept = []
for port in sys.argv[2:]:
    for i in range(int(sys.argv[1])):
        kept.append(socket.create_connection(("127.0.0.1", int(port)), 10))
        kept[-1].sendall(os.urandom((0, 3, 300)[i % 3]))
print(flush=True)
sys.stdin.read()
"""


def peak_megabytes() -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0]) / 1000


def seconds_a_step(comm: pycoll.Communicator, x: np.ndarray, steps: int) -> float:
    comm.barrier()
    begin = time.perf_counter()
    for _ in range(steps):
        x.fill(1)
        if comm.allreduce(x)[-1] != comm.size or comm.grow() is not comm:
            sys.exit(f"rank {comm.rank} got a wrong sum, or a newcomer")
    return (time.perf_counter() - begin) / steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--connections", type=int, default=1000, help="to each port")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--steps", type=int, default=300, help="a round")
    options = parser.parse_args()
    comm, x = pycoll.init(transport="tcp"), np.ones(1 << 18, np.float32)
    ports = [str(comm._roster.tcp_link.port), comm.join_address.rpartition(":")[2]]
    seconds_a_step(comm, x, options.steps)
    before, ratios = peak_megabytes(), []
    for _ in range(options.rounds):
        calm = seconds_a_step(comm, x, options.steps)
        line = [sys.executable, "-c", STRANGER, str(options.connections), *(ports if comm.rank == 0 else ())]
        with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stranger:
            if not (stranger.stdout and stranger.stdout.readline()):
                sys.exit("the connections could not be made")
            ratios.append(seconds_a_step(comm, x, options.steps) / calm)
    slower, grown = statistics.median(ratios), peak_megabytes() - before
    if comm.rank == 0:
        print(
            f"a step takes {slower:.3f} times as long ({min(ratios):.2f} to {max(ratios):.2f}), at most {MOST_SLOWER}"
        )
        print(f"peak memory grew by {grown:.1f} MB, at most {MOST_MEGABYTES}")
        sys.exit(int(slower > MOST_SLOWER or grown > MOST_MEGABYTES))


if __name__ == "__main__":
    main()
