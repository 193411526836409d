"""The command line: python -m faults --help."""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import sys
from collections.abc import Iterable
from datetime import datetime
from functools import partial

from .driver import TRANSPORTS, adopt_orphans, inject, refusal
from .injection import Injection
from .kinds import KINDS
from .report import table
from .verdict import SOON


def main() -> int:
    args = parse()
    if why := refusal(args.transport):
        sys.exit(f"faults: {why}")
    verdicts = []
    with multiprocessing.get_context("fork").Pool(args.jobs, adopt_orphans) as pool:
        for verdict in pool.imap(partial(inject, args.transport, args.within), chosen(args)):
            verdicts.append(verdict)
            if verdict.kind:
                how = f"--transport {args.transport} --replay {verdict.injection}"
                print(f"{verdict.kind}: {how}: {verdict.text}\n", flush=True)
    print(table(verdicts))
    return any(verdict.kind for verdict in verdicts)


def chosen(args: argparse.Namespace) -> Iterable[Injection]:
    if args.replay:
        return [Injection.at(args.replay)]
    everything = (Injection.draw(args.seed, index) for index in itertools.count())
    wanted = (injection for injection in everything if args.only in (None, injection.name))
    return list(itertools.islice(wanted, args.count))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m faults", description="Injects faults into ranks, drawn by a seed.")
    add = parser.add_argument
    add("--seed", type=int, default=int(datetime.now().strftime("%m%d%H%M")), help="same seed, same faults (the time)")
    add("--count", type=int, default=1000, help="faults (1000)")
    add("--only", choices=KINDS, metavar="KIND", help=f"one kind: {', '.join(KINDS)}")
    add("--replay", metavar="SEED:INDEX", help="exactly one fault once more")
    add(
        "--transport",
        choices=TRANSPORTS,
        default="shm",
        help="shm, tcp: a start takes milliseconds; mpi: seconds (shm)",
    )
    add("--within", type=float, default=SOON, help=f"seconds in which all must notice a fault ({SOON:g})")
    add("--jobs", type=int, default=2, help="faults at a time (2)")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
