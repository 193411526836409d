"""Collectives between sites, the search for sites, and the price of invariant sums. Needs root.

    python bench/run.py sum_order

Hosts are network namespaces with one rank each, and links inside a site are unlimited. Each site has its own link of
--mbit to the others. A bound is the time of the bytes that the busiest of these links must carry. Results are checked,
and lossless compression is off. The status is 1 if a target is missed.
"""

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.hosts import Hosts, output_of, require_hosts, run_on_each
from harness.launch import ONE_THREAD, PYCOLL, rank_command
from harness.processes import ProcessTree
from harness.targets import Targets

BYTES = 4 << 20


class SiteHosts:
    """Hosts on the bridges of their sites, which a central bridge joins."""

    def __init__(self, sites: str) -> None:
        self.switch = f"pycoll-sites-{os.getpid()}"
        self.spaces = [f"{self.switch}-{host}" for host in range(len(sites))]
        self.names = [f"10.231.0.{host + 1}" for host in range(len(sites))]

    def on(self, host: int, command: list[str]) -> list[str]:
        renamed = ["unshare", "-u", "sh", "-c", f'hostname host{host}; exec "$@"', "-"]
        return ["ip", "netns", "exec", self.spaces[host], *renamed, *command]


@contextmanager
def site_hosts(sites: str, mbit: float) -> Iterator[Any]:
    hosts = SiteHosts(sites)
    switch, shaper = f"-n {hosts.switch}", f"root tbf rate {mbit:g}mbit burst 64kb latency 100ms"
    lines = [f"ip netns add {space}" for space in (hosts.switch, *hosts.spaces)]
    lines += [f"ip {switch} link add core up type bridge"]
    for site in sorted(set(sites)):
        lines += [f"ip {switch} link add site{site} up type bridge"]
        lines += [f"ip {switch} link add out{site} up master site{site} type veth peer name in{site}"]
        lines += [f"ip {switch} link set in{site} up master core"]
        lines += [f"tc {switch} qdisc add dev {end}{site} {shaper}" for end in ("in", "out")]
    for host, (site, space, address) in enumerate(zip(sites, hosts.spaces, hosts.names, strict=True)):
        lines += [f"ip {switch} link add host{host} up master site{site} type veth peer name eth0 netns {space}"]
        lines += [f"ip -n {space} address add {address}/24 dev eth0"]
        lines += [f"ip -n {space} link set {link} up" for link in ("lo", "eth0")]
    try:
        subprocess.run(["sh", "-ec", "\n".join(lines)], check=True, timeout=120)
        yield hosts
    finally:
        for space in (hosts.switch, *hosts.spaces):
            subprocess.run(["ip", "netns", "delete", space], check=False, timeout=60)


def start(hosts: Any, mode: str) -> dict[str, Any]:
    place = [f"WORLD_SIZE={len(hosts.names)}", f"ADDRESS={hosts.names[0]}:29500", "PYCOLL_LOSSLESS=off"]
    ranks = [
        ["env", f"RANK={rank}", *place, *rank_command("collectives/sum_order_rank.py", mode)]
        for rank in range(len(hosts.names))
    ]
    return dict(json.loads(output_of(mode, run_on_each(hosts, ranks, 300, ONE_THREAD))))


def bounds_of(sites: str, mbit: float) -> dict[str, float]:
    count, shares = len(set(sites)), [sites.count(site) / len(sites) for site in sites]
    arrays = {"allreduce": 2 * (count - 1) / count, "reduce": 1.0, "broadcast": 1.0}
    arrays |= dict.fromkeys(("reduce_scatter", "allgather"), 1 - min(shares))
    return {kind: each * BYTES * 8 / (mbit * 1e6) for kind, each in arrays.items()}


def search(sites: str, mbit: float, starts: int, targets: Targets) -> dict[str, Any]:
    """Every other start is beside two busy processes."""
    found = []
    with site_hosts(sites, mbit) as hosts:
        for turn in range(starts):
            with ExitStack() as stack:
                for _ in range(2 * (turn % 2)):
                    stack.enter_context(ProcessTree([sys.executable, "-c", "while True: pass"], {}))
                found.append(start(hosts, "search"))
    right, seconds = sum(each["found"] == sites for each in found), max(each["search_seconds"] for each in found)
    targets.want(f"{sites}: {right} of {starts} starts found it", right == starts)
    targets.check(f"{sites}: seconds of the longest search", seconds, most=2)
    return {"sites": sites, "starts": found}


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--sites", nargs="*", default=["01010101", "00100", "0120112"], help="the site of each host")
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--starts", type=int, default=20, help="of 8 hosts, flat and in two sites; 0: no searches")
    args = parser.parse_args()
    require_hosts()
    targets, crossings, searches, prices = Targets(), {}, [], {}
    for sites in args.sites:
        with site_hosts(sites, args.mbit) as hosts:
            seconds = start(hosts, "sites")["seconds"]
        crossings[sites] = {kind: seconds[kind] / bound for kind, bound in bounds_of(sites, args.mbit).items()}
        for kind, ratio in crossings[sites].items():
            targets.check(f"{sites}: {kind} over its bound", ratio, most=1.25)
    for sites, starts in (("0" * 8, args.starts), ("01" * 4, args.starts), ("0" * 32, 1), ("01" * 16, 1)):
        searches += [search(sites, args.mbit, starts, targets)] if args.starts else []
    with Hosts(8, "1gbit") as flat:
        prices["8 hosts at 1 Gbit/s"] = (result := start(flat, "invariant"))["seconds"]
    targets.want(f"8 hosts at 1 Gbit/s are {result['found']}", result["found"] == "0" * 8)
    with Hosts(1) as one:
        rank = rank_command("collectives/sum_order_rank.py", "invariant")
        command = [*PYCOLL, "run", "-q", "--launcher", "env", "-n", "4", *rank]
        output = output_of("invariant", run_on_each(one, [command], 300, {"ADDRESS": "127.0.0.1:29500"}))
        prices["4 ranks in shared memory"] = json.loads(output)["seconds"]
    for where, cells in prices.items():
        ratios = {cell: fixed / usual for cell, (usual, fixed) in cells.items()}
        say(f"{where}: " + ", ".join(f"{cell} {ratio:.2f}" for cell, ratio in ratios.items()))
        targets.check(f"{where}: invariant over default", statistics.geometric_mean(ratios.values()), most=1.1)
    save(
        args.json,
        "pycoll.bench.sum_order/1",
        settings=settings_of(args),
        crossings=crossings,
        searches=searches,
        prices=prices,
    )
    targets.exit()
