"""Slowdown and memory growth of a job whose ports receive idle and invalid connections.

    pycoll run -q -n 3 --launcher env bench/run.py strangers

Rank 2 leaves, so that the rendezvous opens again, and a newcomer's request opens the state port. A step of the other
two is an allreduce of 1 MiB over TCP and a Handover's grow(). In every second round another process first makes 1,000
connections to each of rank 0's ports, keeps them, and sends as many datagrams to the port of the heartbeats. Exits with
1 if a sum is wrong or a target is missed. Needs torch.
"""

import json
import os
import statistics
import subprocess
import sys
import time

import numpy as np
from harness import machine
from harness.command import parser_of

import pycoll
from pycoll.runtime.control.connection import Connection
from pycoll.runtime.control.dial import dial
from pycoll.runtime.monitor.observer import observer

MOST_SLOWER, MOST_MEGABYTES = 1.05, 10
STRANGER = """
import os, resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
kept, datagrams = [], socket.socket(type=socket.SOCK_DGRAM)
for port in sys.argv[2:]:
    for i in range(int(sys.argv[1])):
        kept.append(socket.create_connection(("127.0.0.1", int(port)), 10))
        kept[-1].sendall(os.urandom((0, 3, 300)[i % 3]))
        if port == sys.argv[2]:
            datagrams.sendto(os.urandom((0, 3, 300)[i % 3]), ("127.0.0.1", int(port)))
print(flush=True)
sys.stdin.read()
"""


def peak_megabytes() -> float:
    return machine.peak_resident_kib() / 1000


def open_ports(handover: pycoll.Handover) -> tuple[dict[str, int], Connection | None]:
    """Rank 0's ports, the data port first, and the connection that keeps the state port open. Collective."""
    comm, watching = handover.comm, observer()
    handover.grow(0)
    asking, key = None, comm._settings.key
    if comm.rank == 0:
        watching.introduce({}, True, key)  # Monitors have a port only in jobs of several machines.
        asking = dial([f"127.0.0.1:{comm._lineage.join_server.port}"], key, 60)
        asking.request("ask", b"", 60)
    while not handover.stats()["serving"]:
        handover.grow(0)
    if not asking:
        return {}, None
    ports = {"data": comm._roster.tcp_link.port, "join": comm._lineage.join_server.port, "monitor": watching.card()[2]}
    ports["state"] = int(json.loads(asking.receive(60))[0].rpartition(":")[2])
    return ports | {"rendezvous": int(os.environ["MASTER_PORT"])}, asking


def seconds_a_step(handover: pycoll.Handover, x: np.ndarray, steps: int) -> float:
    comm = handover.comm.current
    comm.barrier()
    begin = time.perf_counter()
    for _ in range(steps):
        x.fill(1)
        if comm.allreduce(x)[-1] != 2 or handover.grow(0) or handover.comm.current is not comm:
            sys.exit(f"rank {comm.rank} got a wrong sum, or a newcomer")
    return (time.perf_counter() - begin) / steps


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--connections", type=int, default=1000, help="connections to each port")
    parser.add_argument("--rounds", type=int, default=15, help="number of timed rounds")
    parser.add_argument("--steps", type=int, default=300, help="steps per round")
    options = parser.parse_args()
    os.environ.pop("PYCOLL_RUN_RANK", None)  # Only the jobs of other launchers open their rendezvous again.
    comm, x = pycoll.init(transport="tcp"), np.ones(1 << 18, np.float32)
    if comm.size != 3:
        sys.exit(f"got {comm.size} ranks, wanted 3")
    if comm.grow().rank == 2:
        comm.close()
        return
    handover = pycoll.Handover(comm=comm.grow())
    comm, (ports, _asking) = handover.comm, open_ports(handover)
    seconds_a_step(handover, x, options.steps)
    before, ratios = peak_megabytes(), []
    for _ in range(options.rounds):
        calm = seconds_a_step(handover, x, options.steps)
        line = [sys.executable, "-c", STRANGER, str(options.connections), *map(str, ports.values())]
        with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stranger:
            if not (stranger.stdout and stranger.stdout.readline()):
                sys.exit("the connections could not be made")
            ratios.append(seconds_a_step(handover, x, options.steps) / calm)
    slower, grown = statistics.median(ratios), peak_megabytes() - before
    if comm.rank == 0:
        print(f"{options.connections} strangers at each port: {', '.join(ports)}")
        print(
            f"a step takes {slower:.3f} times as long ({min(ratios):.2f} to {max(ratios):.2f}), at most {MOST_SLOWER}"
        )
        print(f"peak memory grew by {grown:.1f} MB, at most {MOST_MEGABYTES}")
        sys.exit(int(slower > MOST_SLOWER or grown > MOST_MEGABYTES))
