"""python -m faults.links: as root, in tests/."""

import argparse
import json
import multiprocessing
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from support.namespaces import Forks, missing

from . import job
from .network import Network

DEADLINE = 400  # seconds for a network, which is more than a call's default timeout


def try_network(within, seed):
    """Returns whether a rule is broken."""
    network, begin = Network.draw(seed), time.monotonic()
    with network.hosts() as hosts, Forks(hosts, range(hosts.count), partial(job.run, network, within)) as ranks:
        ends = ranks.wait(DEADLINE)
    result = ""
    broken = [
        f"rank {rank}: {end.stderr[-600:] if end.returncode else 'it has not ended'}"
        for rank, end in enumerate(ends)
        if end.returncode != 0
    ]
    if not broken:
        seconds = json.loads(ends[0].stdout.splitlines()[-1])
        fastest = min(job.NAMED, key=seconds.get)
        ratio = seconds["default"] / seconds[fastest]
        result = f"; the default takes {ratio:.2f} times {fastest}'s {seconds[fastest]:.2f} s"
        broken = ["the default is too slow"] * (ratio > within)
    lines = [f"network {seed}, {time.monotonic() - begin:.0f} s: {network}{result}", *broken]
    print("\n    BROKEN: ".join(lines), flush=True)
    return bool(broken)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=60)
    parser.add_argument("--first", type=int, default=0, help="the first network's seed")
    parser.add_argument("--jobs", type=int, default=6, help="networks at the same time")
    parser.add_argument("--within", type=float, default=1.5, help="the default's most time, over the fastest's")
    args = parser.parse_args()
    if why := missing():
        parser.error(why)
    with ProcessPoolExecutor(args.jobs, multiprocessing.get_context("fork")) as pool:
        broken = sum(pool.map(partial(try_network, args.within), range(args.first, args.first + args.count)))
    print(f"{broken} of {args.count} networks broke a rule")
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
