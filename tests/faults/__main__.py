"""The command line: python -m faults --help."""

import argparse
import importlib
import itertools
import multiprocessing
import re
import sys
from collections.abc import Callable, Collection, Iterator
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from support.namespaces import firewall

from pycoll.runtime.environment.job_key import is_secure

from .driver import TRANSPORTS, adopt_orphans, inject, inject_on_hosts, refusal
from .injection import Injection
from .kinds import KINDS
from .network import injection as network
from .network import job
from .network.kinds import KINDS as NETWORK_KINDS
from .network.kinds import NEED_NFT
from .report import table
from .verdict import SOON, Verdict


class Family(NamedTuple):
    """The faults of a transport, and the defaults of their options."""

    kinds: Collection[str]
    draw: Callable[[int, int], Any]
    inject: Callable[[float, Any], Verdict]
    count: int
    within: float
    jobs: int


FAMILIES = {name: Family(KINDS, Injection.draw, partial(inject, name), 1000, SOON, 2) for name in TRANSPORTS}
FAMILIES["network"] = Family(NETWORK_KINDS, network.NetworkInjection.draw, network.inject, 200, job.SOON, 12)


def family_of(transport: str) -> Family:
    """Beside the names in FAMILIES there are layouts: 2x4-tcp is two hosts of four ranks over TCP."""
    if transport in FAMILIES:
        return FAMILIES[transport]
    layout = re.fullmatch(r"(?!1x1-)([1-9]\d*)x([1-9]\d*)-(tcp|mpi)", transport)
    if not layout:
        wanted = f"{', '.join(FAMILIES)}, or a layout of at least two ranks, such as 2x4-tcp or 3x2-mpi"
        raise argparse.ArgumentTypeError(f"got {transport!r}, wanted {wanted}")
    hosts, each, over = int(layout[1]), int(layout[2]), layout[3]
    # It takes 80 faults to have every kind, and a kill in every call at every size.
    return Family(KINDS, partial(Injection.on_hosts, hosts, each), partial(inject_on_hosts, over, hosts), 80, SOON, 1)


def main() -> int:
    args = parse()
    verdicts = []
    if is_secure() or "network" in args.transport:  # Else each of a thousand forks would import cryptography.
        importlib.import_module("pycoll.runtime.control.secure_connection")
        importlib.import_module("pycoll.runtime.security.rank_guard")
    for transport in args.transport:
        if why := refusal(transport):
            print(f"faults: --transport {transport} is skipped: {why}", file=sys.stderr)
        elif args.only and set(args.only).isdisjoint(family_of(transport).kinds):
            print(
                f"faults: --transport {transport} is skipped: it has no kind {' or '.join(args.only)}", file=sys.stderr
            )
        else:
            verdicts += run(transport, args)
    return not verdicts or any(verdict.kind for verdict in verdicts)


def run(transport: str, args: argparse.Namespace) -> list[Verdict]:
    family = family_of(transport)
    injections = chosen(family, args)
    if (rejecting := [each for each in injections if each.name in NEED_NFT]) and (why := firewall.missing()):
        print(f"faults: {len(rejecting)} faults of the kinds rst-* and icmp-* are skipped: {why}", file=sys.stderr)
        injections = [each for each in injections if each not in rejecting]
    jobs, inject_one = args.jobs or family.jobs, partial(family.inject, args.within or family.within)
    # Large jobs run apart and fewer at a time, because jobs that are starved of CPU time look stalled.
    large = [each for each in injections if transport == "network" and len(each.layout.places) > network.SMALL]
    verdicts = [
        *in_parallel(transport, inject_one, [each for each in injections if each not in large], jobs),
        *in_parallel(transport, inject_one, large, max(jobs // 6, 1)),
    ]
    print(table(verdicts), flush=True)
    return verdicts


def in_parallel(
    transport: str, inject_one: Callable[[Any], Verdict], injections: list[Any], jobs: int
) -> Iterator[Verdict]:
    with multiprocessing.get_context("fork").Pool(jobs, adopt_orphans) as pool:
        for verdict in pool.imap(inject_one, injections):
            if verdict.kind:
                how = f"--transport {transport} --replay {verdict.injection}"
                print(f"{verdict.kind}: {how}: {verdict.text}\n", flush=True)
            yield verdict
        pool.close()
        pool.join()  # Workers remove their hosts as they end.


def chosen(family: Family, args: argparse.Namespace) -> list[Any]:
    if args.replay:
        seed, _, index = args.replay.partition(":")
        return [family.draw(int(seed), int(index))]
    everything = (family.draw(args.seed, index) for index in itertools.count())
    wanted = (injection for injection in everything if not args.only or injection.name in args.only)
    return list(itertools.islice(wanted, args.count or family.count))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m faults", description="Injects faults into ranks, drawn by a seed.")
    add = parser.add_argument
    add("--seed", type=int, default=int(datetime.now().strftime("%m%d%H%M")), help="same seed, same faults (the time)")
    add("--count", type=int, help="faults (1000; network: 200; HxR: 80)")
    kinds = f"only these kinds: {', '.join(KINDS)}; network: {', '.join(NETWORK_KINDS)}"
    add("--only", choices=[*KINDS, *NETWORK_KINDS], nargs="+", metavar="KIND", help=kinds)
    add("--replay", metavar="SEED:INDEX", help="exactly one fault once more")
    add(
        "--transport",
        type=lambda name: family_of(name) and name,
        nargs="+",
        default=["shm"],
        help="shm, tcp: a start takes milliseconds; mpi, hosts: seconds; network: cuts and firewalls between "
        "hosts; HxR-tcp, HxR-mpi: H hosts of R ranks, such as 2x4-tcp; the last four need root (shm)",
    )
    add("--within", type=float, help=f"seconds in which all must notice a fault ({SOON:g}; network: {job.SOON:g})")
    add("--jobs", type=int, help="faults at a time (2; HxR: 1; network: 12, and a sixth as many of its large jobs)")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
