"""pycoll beside Open MPI, MPICH, Intel MPI, oneCCL, mpi4py and torch + Gloo, in one run, in turn.

    python bench/run.py peers
    python bench/run.py peers --ranks 2 --collectives allreduce --sizes 8,1K,64K,1M --contestants 'pycoll|Open MPI'
    python bench/run.py peers --show bench/results/peers-2-ranks.json

`make bench-peers` runs it, and writes out/peers/peers.json and out/peers/plots/. The peers are fetched from PyPI into
out/peers/ at the first run, each into an environment of its own. The MPIs and oneCCL are called from C or C++, mpi4py
and Gloo from Python, and pycoll from both. Each runs with default and with tuned settings (contest/contestants.py), and
yields when ranks outnumber cores. A library that is unavailable, crashes, hangs or returns a wrong result is reported
and excluded.

Timing. Each library's ranks start once and sleep between blocks. A block has a warm-up, several samples of back-to-back
calls, and one fully checked call on new input. A sample lasts from the first rank's start to the last rank's end, and a
block's time is the median sample. Libraries alternate in rotating order. Each rank is bound to a core if there are
enough.

Arrays are float32 and new for each block. They are aligned to 4 KiB in C, and allocated by NumPy or torch in Python.
"Huge pages" means GLIBC_TUNABLES=glibc.malloc.hugetlb=1, and "symmetric" means pycoll's shared arrays. --touch rewrites
the input before every call, as training does. That is not timed.

Near and far cores. On some processors, two virtual cores share a cache only some of the time, and calls are several
times slower when they do not. Their one-way latency is measured between blocks. They are near below 120 ns, and
otherwise far. The two cases are reported separately, and a block is discarded if the latency doubles or halves.

Tables. A value is the median block time in microseconds per call, for the size of a rank's larger array. The last rows
give the number of blocks, pycoll's speedup over the fastest other library, and its fraction of the roofline's speed.
A dash means that there is no result, or that a possibly faster library has no block with that label. More --rounds fill
such gaps. The roofline is an all-reduce of symmetric arrays without synchronization, with the faster of ordinary and
streaming stores. Each core handles the same slice in every call, so arrays of up to a few MiB stay in its cache unless
--touch is given.

The plots show each library's fastest setting at each size. busbw is bytes / time, multiplied by 2(P-1)/P for allreduce,
by (P-1)/P for reduce_scatter, allgather and alltoall, and by 1 for broadcast.

JSON: {"schema": "pycoll-peers/2", "environment", "settings", "contestants" (version, and variables for each world
size), "failures", "blocks" (numbers measured and discarded), "results" (the median "us", "least_us", "most_us",
"blocks" and "busbw_gbs")}
"""

import argparse
import json
import re
from dataclasses import asdict
from pathlib import Path
from typing import Any

from harness import machine
from harness.command import exit_on_sigterm, parser_with_json, say, sizes
from harness.document import write

from collectives.contest.contestants import COLLECTIVES, CONTESTANTS, Contestant
from collectives.contest.environments import HOME, NotToBeHad
from collectives.contest.plots import draw
from collectives.contest.probe import Probe
from collectives.contest.results import Figure, document_of, figures_in, figures_of
from collectives.contest.rounds import Block, Effort, Field
from collectives.contest.table import size_name, tables

ALLREDUCE_SIZES = "8,1K,64K,1M,16M,64M,256M"
OTHER_SIZES = "1K,64K,1M,16M,64M"


def rank_numbers(text: str) -> list[int]:
    numbers = [int(word) for word in text.split(",")]
    if not all(1 < n <= 64 for n in numbers):
        raise argparse.ArgumentTypeError(f"{text!r} has a number of ranks that is not 2 to 64")
    return numbers


def collectives(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in COLLECTIVES]:
        raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: not one of {', '.join(COLLECTIVES)}")
    return names


def parse(words: list[str] | None = None) -> argparse.Namespace:
    parser = parser_with_json(__doc__, HOME / "peers.json")
    parser.add_argument("--ranks", type=rank_numbers, default=[2, 4], metavar="2,4", help="world sizes")
    parser.add_argument(
        "--collectives",
        type=collectives,
        default=list(COLLECTIVES),
        metavar=",".join(COLLECTIVES),
        help="collectives to run",
    )
    parser.add_argument(
        "--sizes", type=sizes, help=f"bytes of an array ({ALLREDUCE_SIZES} for allreduce, else {OTHER_SIZES})"
    )
    parser.add_argument("--rounds", type=int, default=5, help="number of timed rounds")
    parser.add_argument("--block-ms", type=float, default=30.0, help="approximate duration of a block of calls")
    parser.add_argument("--touch", action="store_true", help="arrays are rewritten before every call, untimed")
    parser.add_argument(
        "--contestants",
        type=re.compile,
        default=re.compile(""),
        metavar="REGEX",
        help="run only the libraries that match (default: all)",
    )
    parser.add_argument("--show", type=Path, metavar="FILE", help="report on this result file instead of measuring")
    parser.add_argument("--plots", type=Path, default=HOME / "plots", help="folder for the plots")
    return parser.parse_args(words)


class Run:
    """All that was measured so far, and the file that has it: whoever ends the run early keeps it."""

    def __init__(self, arguments: argparse.Namespace, chosen: list[Contestant], cores: int, effort: Effort) -> None:
        self.place = machine.describe()
        self.blocks: list[Block] = []
        self.failures: list[dict[str, Any]] = []
        self.versions: dict[str, str] = {}
        self._arguments, self._chosen, self._cores, self._effort = arguments, chosen, cores, effort

    def save(self) -> None:
        settings = {
            c.name: {
                "ranks": {str(r): c.settings_for(r, self._cores) for r in self._arguments.ranks},
                "version": self.versions[c.name],
            }
            for c in self._chosen
            if c.name in self.versions
        }
        document = {
            "schema": "pycoll-peers/2",
            "environment": self.place,
            "settings": asdict(self._effort),
            "contestants": settings,
            "failures": self.failures,
            **document_of(self.blocks),
        }
        write(self._arguments.json, document)


def main() -> int:
    arguments = parse()
    exit_on_sigterm()
    chosen = [c for c in CONTESTANTS if arguments.contestants.search(c.name)]
    if not chosen:
        say(f"no contestant is called like {arguments.contestants.pattern!r}; there are:")
        for contestant in CONTESTANTS:
            say(f"  {contestant.name}")
        return 2
    if arguments.show:
        return report(figures_in(json.loads(arguments.show.read_text())), chosen, arguments.plots)
    cores = machine.cores()
    try:
        probe = Probe(cores)
    except NotToBeHad as reason:
        say(f"the programs of bench/native cannot be built: {reason}")
        return 1
    effort = Effort(arguments.rounds, arguments.block_ms, arguments.touch)
    run = Run(arguments, chosen, len(cores), effort)
    place = run.place
    say(f"{place['machine']}, {len(cores)} cores, {place['time']}, commit {str(place['commit'])[:10]}")
    blocks, failures = run.blocks, run.failures
    for ranks in arguments.ranks:
        with Field(ranks, cores, probe, say, failures) as field:
            field.start(chosen)
            run.versions.update(field.versions)
            for collective in arguments.collectives:
                default = ALLREDUCE_SIZES if collective == "allreduce" else OTHER_SIZES
                for nbytes in arguments.sizes or sizes(default):
                    say(f"... {collective}, {ranks} ranks, {size_name(nbytes)}")
                    for measured in field.measure(collective, nbytes, effort):
                        blocks += measured
                        run.save()
    probe.close()
    run.save()
    mixed = sum(block.label == "mixed" for block in blocks)
    say(f"\n{mixed} of {len(blocks)} blocks do not count: the cores' distance changed meanwhile")
    for failure in failures:
        say(f"left out, {failure['ranks']} ranks: {failure['contestant']}: {failure['reason']}")
    say(f"figures: {arguments.json}")
    return report(figures_of(blocks), chosen, arguments.plots)


def report(figures: list[Figure], chosen: list[Contestant], plots: Path) -> int:
    say("\n" + tables(figures, chosen) + "\n")
    for path in draw(figures, chosen, plots):
        say(f"picture: {path}")
    return 0 if figures else 1
