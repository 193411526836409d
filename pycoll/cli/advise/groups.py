"""Builds the topologies that `pycoll advise` predicts for: the measured topology, with the command line's overrides."""

import argparse
import math
from dataclasses import replace

from .. import values
from ..error import CommandError
from .cost import Group, Link, sent_inside

MOST_COUNTS = 64


@values.option_type
def rank_counts(text: str) -> list[int]:
    """Parses "64", "8,24,100" or "8,64,...,65536" into an ascending list of rank counts.

    "..." continues the series up to the number after it, multiplying by the ratio of the two numbers before it. It adds
    their difference instead if the three numbers before it are evenly spaced, or if the ratio is not a whole number.
    """
    words = values.names(text.replace("…", "..."))
    counts: list[int] = []
    try:
        for before, word in zip(["", *words], words, strict=False):
            if word != "...":
                counts += _expand_dots(counts, int(word)) if before == "..." else []
                counts.append(int(word))
    except ValueError:
        counts = []
    if not counts or words[-1] == "...":
        raise ValueError(
            "wanted whole numbers such as 64, 8,24,100 or 8,64,...,65536, with two increasing numbers before the dots"
        )
    if len(counts) > MOST_COUNTS:
        raise ValueError(f"wanted at most {MOST_COUNTS} numbers")
    return sorted(set(counts))


def _expand_dots(counts: list[int], end: int) -> list[int]:
    before, last = counts[-2:]
    if not 0 < before < last <= end:
        raise ValueError
    step = last - before
    adds = last % before or counts[-3:-2] == [before - step]
    factor, found = last // before, list[int]()
    while (last := last + step if adds else last * factor) < end and len(found) <= MOST_COUNTS:
        found.append(last)
    return found


def asked(args: argparse.Namespace, measured: Group, add: float) -> list[Group]:
    """Returns a topology for each value of --ranks: the measured one, with the command line's overrides.

    add: the seconds to add one float32.
    """
    latency = measured.link.latency if args.latency is None else args.latency
    if args.ranks is None and args.bandwidth is None:
        return [replace(measured, link=replace(measured.link, latency=latency))]
    # A node's ranks were measured while they shared its link.
    shared = measured.link.bandwidth * measured.per_node, measured.link.spread * measured.per_node
    link = Link(latency, *(shared if args.bandwidth is None else (args.bandwidth, args.bandwidth)))
    if math.isinf(link.bandwidth) and max(args.ranks or [1]) > 1:
        raise CommandError("one rank has no link to measure: give --bandwidth and --latency too, or start more ranks")
    # Unless it was measured, a message inside a node is two copies, which move 4 bytes where an addition moves 12.
    inside = measured.inside_message or (1 / measured.link.bandwidth if measured.memory else add / 3)
    return [of_nodes(ranks, args.ranks_per_node or 1, link, inside) for ranks in args.ranks or [measured.nodes]]


def of_nodes(ranks: int, per_node: int, link: Link, inside: float) -> Group:
    """Returns the topology of `ranks` ranks with `per_node` ranks on each node.

    link: the link of a whole node, which its ranks share.
    inside: seconds per byte of a message within a node.
    """
    if 1 < ranks <= per_node:
        return Group(Link(0.0, 1 / inside, 1 / inside), ranks, memory=inside * sent_inside(ranks))
    per_node = min(per_node, ranks)
    share = Link(link.latency, link.bandwidth / per_node, link.spread / per_node)
    return Group(share, ranks // per_node, per_node, inside * sent_inside(per_node))
