"""`pycoll bench allreduce -n 4 --sizes 8:256M`: benchmarks a collective and verifies its results.

The table has the columns of nccl-tests. Under a launcher it uses the launcher's ranks; otherwise it starts `-n` ranks.
"""

from __future__ import annotations

import argparse
import json
import sys

from ...comm import init
from ...comm.internal import disable_default_compression
from ...environment.launcher import is_launched
from ...errors import InvalidArgument
from ...messages.agreement import agreement
from ..run.launch import run_command
from . import options
from .collectives import COLLECTIVES
from .harness import Bench
from .plot import plot
from .report import environment_of, header, row


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("bench", help="benchmark a collective", description=__doc__)
    options.add_to(parser)
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    """Exit code 1 if a result was wrong, 2 if an argument was."""
    first = True
    try:
        if not is_launched():
            options.check(args, writes=True)
            return run_command(args.ranks, args.words)
        comm = init()
        disable_default_compression(comm)  # Synthetic data would make the links look faster than they are.
        first = comm.rank == 0
        with agreement(comm, "bench"):
            options.check(args, writes=first)
        return measure(Bench(comm, COLLECTIVES[args.collective], args))
    except InvalidArgument as wrong:
        if first:
            print(f"pycoll bench: {wrong}", file=sys.stderr)
        return 2


def measure(bench: Bench) -> int:
    args, first = bench.arguments, bench.comm.rank == 0
    environment, results = environment_of(bench), []
    if first:
        header(bench, environment)
    for size in args.sizes if bench.collective.has_data else [0]:
        results.append(bench.measure(size))
        if first:
            print(row(results[-1], bench), flush=True)
    if first and args.json:
        others = ("json", "plot", "ranks", "main", "command", "words")
        settings = {key: value for key, value in vars(args).items() if key not in others}
        document = {"schema": "pycoll-bench/1", "environment": environment, "settings": settings, "results": results}
        args.json.write_text(json.dumps(document, indent=1) + "\n")
    if first and args.plot:
        plot(args.plot, environment, results)
    wrong = any(result["wrong"] or (result["peer"] or {}).get("wrong") for result in results)
    if wrong and first:
        print("pycoll bench: wrong results: see the column #wrong", file=sys.stderr)
    return int(wrong)
