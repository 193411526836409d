"""One rank on each host of `pycoll doctor --hosts`: what lies between rank 0 and the others. Rank 0 prints JSON.

A list, by rank: {"host", "mtu", "buffers" (most bytes that a connection may have under way here), "latency" (seconds,
one way), "offset" (of the clock against rank 0's, in seconds), "there", "back" (bits a second, from and to rank 0)}.
"""

import fcntl
import json
import socket
import struct
import time
from pathlib import Path
from typing import Any

import numpy as np

from ...comm import Communicator, init
from ...runtime.probes.pair_probe import Effort, probe

PINGS = 10
EFFORT = Effort(seconds=1.5, limit=5.0)
SIOCGIFADDR = 0x8915


def mtu_towards(host: str) -> int | None:
    """Of the interface by which the way there goes; None if that cannot be told."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # sends nothing
            own = socket.inet_aton(probe.getsockname()[0])
            for _, name in socket.if_nameindex():
                try:
                    found = fcntl.ioctl(probe, SIOCGIFADDR, struct.pack("256s", name.encode()))
                except OSError:  # it has no address
                    continue
                if found[20:24] == own:
                    return int(Path(f"/sys/class/net/{name}/mtu").read_text())
    except OSError, ValueError:
        pass
    return None


def buffers() -> int:
    """The smaller of the limits for what a connection sends and receives."""
    limits = [Path(f"/proc/sys/net/ipv4/tcp_{way}mem").read_text().split()[2] for way in "rw"]
    return min(map(int, limits))


def clock_offset(comm: Communicator, peer: int) -> float:
    """On rank 0, the seconds by which the clock of `peer` is ahead at the quickest exchange."""
    said, trips = np.zeros(1), []
    for _ in range(PINGS):
        if comm.rank == peer:
            comm.recv(said, 0)
            comm.send(np.array([time.time()]), 0)
            continue
        begin = time.time()
        comm.send(said, peer)
        comm.recv(said, peer)
        end = time.time()
        trips.append((end - begin, said[0] - (begin + end) / 2))
    return float(min(trips)[1]) if trips else 0.0


def main() -> None:
    with init(timeout=60) as comm:
        mine: dict[str, Any] = {"host": socket.gethostname(), "buffers": buffers()}
        mine["mtu"] = mtu_towards(comm.hosts[0 if comm.rank else comm.size - 1])
        between: dict[int, dict[str, float]] = {}
        for peer in range(1, comm.size):
            comm.barrier()  # one pair at a time
            if comm.rank in (0, peer):
                between[peer] = {"offset": clock_offset(comm, peer)}
            for link in probe(comm, [(0, peer)], EFFORT):
                between[peer] |= {"latency": link.latency, "there": 8 * link.there, "back": 8 * link.back}
        everything = comm.gather_object(mine, 0)
        if comm.rank == 0:
            assert everything is not None
            print(json.dumps([facts | between.get(rank, {}) for rank, facts in enumerate(everything)]))


if __name__ == "__main__":
    main()
