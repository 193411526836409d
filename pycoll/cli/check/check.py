"""`pycoll check`: measures every rank and every link, and reports the outliers.

    pycoll run -n 4 -m pycoll.cli check
    mpirun -n 4 pycoll check --json figures.json

The exit code is 0 without an outlier, 1 with one, and 2 if the check could not start.
docs/reference/commands.md describes the measurements and thresholds.
"""

import argparse
import json
import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ...base.quantities import in_mbit
from ...comm import init
from ...comm.internal import disable_default_compression, link_speed, site_of, site_speedup
from ...elastic.slowness.links import Link, Pair, side_by_side, tournament
from ...elastic.slowness.odd_links import OddLink, odd_links, rates_of
from ...elastic.slowness.survey import REPEATS, survey
from ...runtime.environment.launcher import is_launched
from ...runtime.environment.sites import setting_for
from .. import machine, values
from ..error import CommandError
from ..table import table
from . import ranks

NEEDS_LAUNCHER = (
    "this command compares ranks with each other, so start it under a launcher:\n    pycoll run -n 4 -m pycoll.cli "
    "check\n    mpirun -n 4 pycoll check"
)
CROWDED = 0.8  # Ranks that get less than this share of a core measure the scheduler, and not the link between them.
# This fraction of the median is low, since transfers between a host's sockets normally take two or three times as long.
SLOW_INSIDE = 0.25


class LinkKind(NamedTuple):
    """A set of links that can be compared with each other.

    factor: a link below this fraction of the other links' bandwidth is an outlier. None turns the comparison off.
    name: given the rank at one end of a link, returns its label in the report.
    """

    title: str
    rounds: list[list[Pair]]
    factor: float | None
    name: Callable[[int], str]

    def judge(self, links: Collection[Link]) -> list[OddLink]:
        return odd_links(links, self.factor, self.name) if self.factor else []


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser(
        "check",
        help="find slow ranks and links",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "--seconds",
        type=values.duration,
        default=0.3,  # This exceeds a cgroup's scheduling period, so throttling always shows.
        help="time per measurement; less if there are many links, more on slow or distant ones (default: 0.3)",
    )
    add("--json", type=Path, metavar="FILE", help="write the findings and measurements to FILE, in bytes and seconds")
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    if not is_launched():
        raise CommandError(NEEDS_LAUNCHER)
    if not args.seconds > 0:
        raise CommandError(f"--seconds {args.seconds:g}: wanted more than 0")
    with init() as comm:
        disable_default_compression(comm)  # Synthetic data would make the links look faster than they are.
        figures, odd = measure_ranks(comm, args.seconds)
        links: dict[str, list[Link]] = {}
        crowded = any(each.core < CROWDED for each in figures)
        for kind in kinds_of_links(comm, None if crowded else SLOW_INSIDE):
            links[kind.title], slow = survey(comm, kind.rounds, args.seconds, kind.judge)
            odd += slow
        if comm.rank == 0:
            show(figures, links, odd)
            if any(sites := site_of(comm)):
                print(f"{max(sites) + 1} sites: {setting_for(sites, comm.hosts, range(comm.size), site_speedup(comm))}")
            if speed := link_speed(comm):
                print(speed)
            if crowded and links["inside hosts"]:
                print("ranks shared cores: links inside hosts were measured, but not compared")
            if args.json:
                document = {
                    "schema": "pycoll-check/1",
                    "ranks": [
                        {"rank": rank, "host": host, **each._asdict()}
                        for rank, (host, each) in enumerate(zip(comm.hosts, figures, strict=True))
                    ],
                    "links": [link._asdict() for found in links.values() for link in found],
                    "sites": sites,
                    "link_speed": speed and speed._asdict(),
                    "odd": odd,
                }
                args.json.write_text(json.dumps(document, indent=1) + "\n")
        comm.barrier()  # launchers end all ranks as soon as one returns 1
    return int(bool(odd))


def measure_ranks(comm: Any, seconds: float) -> tuple[list[ranks.Figures], list[str]]:
    """Returns each rank's best compute and memory measurements, and a sentence for each outlier.

    All ranks measure again, up to REPEATS times in all, while any rank seems slow.
    """
    best = ranks.measure(comm, seconds)
    for _ in range(REPEATS - 1):
        if ranks.are_even(best):
            break
        best = [old.best(new) for old, new in zip(best, ranks.measure(comm, seconds), strict=True)]
    return best, ranks.odd_ranks(best, comm.hosts)


def kinds_of_links(comm: Any, inside_factor: float | None) -> list[LinkKind]:
    """Returns the links between the hosts' first ranks, and the links between the ranks within each host."""
    hosts: list[str] = comm.hosts
    members: dict[str, list[int]] = {}
    for rank, host in enumerate(hosts):
        members.setdefault(host, []).append(rank)
    cores = comm.allgather(np.array([len(machine.cores())])).tolist()
    # A pair needs two cores. Where these are too few, the other pairs wait, or they would measure each other.
    inside = side_by_side(tournament(own, max(1, cores[own[0]] // 2)) for own in members.values())
    between = tournament([own[0] for own in members.values()])
    return [
        LinkKind("between hosts", list(between), ranks.SLOW, lambda rank: f"host {hosts[rank]}"),
        LinkKind("inside hosts", list(inside), inside_factor, lambda rank: f"rank {rank} on host {hosts[rank]}"),
    ]


def show(figures: Sequence[ranks.Figures], links: Mapping[str, Collection[Link]], odd: Sequence[str]) -> None:
    """Prints the median and the worst value of each measurement, and then the outliers."""
    rows = [
        ("compute", "GFLOP/s", [each.compute / 1e9 for each in figures]),
        ("copying memory", "GB/s", [each.copy / 1e9 for each in figures]),
    ]
    cells = [(title, f"{statistics.median(samples):.3g}", f"{min(samples):.3g}", unit) for title, unit, samples in rows]
    for title, found in links.items():
        if rates := list(rates_of(found).values()):
            cells.append((f"links {title}", in_mbit(statistics.median_high(rates)), in_mbit(min(rates)), "Mbit/s"))
    print(table(("", "median", "worst", ""), cells, "<>><"))
    if len(figures) == 1:
        print("one rank: there is nothing to compare it with")
    else:
        print("\n".join(odd) or "no outliers")
