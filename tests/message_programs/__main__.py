"""Runs random programs of messages on 2 to 8 ranks, over every transport, on one host and on two. It needs root."""

import argparse
import sys
from pathlib import Path

from support.namespaces import Hosts, missing

RANK = Path(__file__).with_name("rank.py")
LONGEST_STALL = 2  # seconds
PER_START = 50  # programs
#: The transport, the hosts, and the ranks of each host. Neighbours in the list differ in their transport.
LAYOUTS = [
    *((transport, 2, ranks) for ranks in (4, 1, 2, 3) for transport in ("mpi", "tcp")),
    *((("shm", "tcp", "mpi")[turn % 3], 1, ranks) for turn, ranks in enumerate([8, 5, 3, 2, 7, 8, 4, 3, 2, 6, 2, 4])),
]


def start(seeds):
    """Whether all of these programs, which have one layout, finished in time."""
    transport, count, ranks = LAYOUTS[seeds.start // PER_START % len(LAYOUTS)]
    command = ["env", f"PYCOLL_TRANSPORT={transport}", "PYCOLL_LOSSLESS=off", "PYCOLL_LOG=error", sys.executable]
    command += map(str, (RANK, seeds.start, seeds.stop))
    with Hosts(count) as hosts:
        done = hosts.run(hosts.ranks(Path(sys.prefix), ranks, command), timeout=60 + 5 * len(seeds))
    rows = [line.split()[1:] for line in done.stdout.splitlines() if line.startswith("program ")]
    name = f"{seeds.start} to {seeds.stop - 1}, {transport} {count}x{ranks}"
    if done.returncode != 0 or len(rows) != len(seeds):
        print(f"{name}: FAILED in program {seeds.start + len(rows)}\n{done.stderr[-3000:]}", flush=True)
        return False
    send, idle = (max((float(row[column]), row[0]) for row in rows) for column in (1, 2))
    print(
        f"{name}: longest send {send[0]:.2f} s (in {send[1]}), no step for {idle[0]:.2f} s (in {idle[1]})", flush=True
    )
    return max(send[0], idle[0]) <= LONGEST_STALL


def main():
    parser = argparse.ArgumentParser(prog="python -m message_programs", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="seed, which also determines the layout")
    parser.add_argument("--programs", type=int, default=2000)
    arguments = parser.parse_args()
    if why := missing():
        sys.exit(why)
    first, end = arguments.first, arguments.first + arguments.programs
    blocks = range(first - first % PER_START, end, PER_START)
    failed = sum(not start(range(max(block, first), min(block + PER_START, end))) for block in blocks)
    print(f"{failed} of {len(blocks)} starts failed, or stalled for more than {LONGEST_STALL} s")
    sys.exit(failed > 0)


main()
