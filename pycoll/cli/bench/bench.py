"""`pycoll bench allreduce -n 4 --sizes 8:256M`: benchmarks a collective and verifies its results.

`latency` and `bandwidth` measure messages between two ranks, as the OSU benchmarks do. `--format nccl-tests` prints the
table of nccl-tests, whose options work too. Under a launcher it uses the launcher's ranks; otherwise it starts `-n`.
"""

import argparse
import json
import sys
from collections.abc import Sequence

from ...base.logger import counted
from ...comm import init
from ...comm.internal import disable_default_compression
from ...errors import InvalidArgument
from ...runtime.environment.launcher import is_launched
from ...runtime.environment.mpi_network import describe_mpi
from ...runtime.messages.agreement import agreement
from ..run.launch import run_command
from . import nccl_tests, options
from .harness import Bench
from .memory import Memory
from .peer import find_peer
from .plot import plot
from .report import environment_of, header
from .tables import TABLES, summary


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("bench", help="benchmark a collective", description=__doc__)
    options.add_to(parser)
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    """Runs the benchmark, and returns exit code 1 for a wrong result or 2 for an invalid argument."""
    is_first_rank = True
    try:
        if not is_launched():
            nccl_tests.translate(args)
            ranks = args.ranks or max(2, nccl_tests.ranks_per_process(args))
            _checked_variants(args, ranks, writes=True)
            return run_command(ranks, [*args.words, *["-g", "1", "-t", "1"] * args.is_nccl_tests])
        comm = init(args.timeout or None)
        disable_default_compression(comm)  # Synthetic data would make the links look faster than they are.
        is_first_rank = comm.rank == 0
        with agreement(comm, "bench"):
            notes = nccl_tests.translate(args)
            if (wanted := nccl_tests.ranks_per_process(args)) > 1:
                raise InvalidArgument(
                    f"-g and -t ask for {wanted} ranks in each process, but a process is one rank: let the launcher "
                    f"start {wanted * comm.size}, and pass -g 1"
                )
            variants = _checked_variants(args, comm.size, writes=is_first_rank)
            memory = Memory(comm, variants[0])
        if args.ranks not in (None, comm.size):
            notes.append(
                f"-n {args.ranks} is ignored, since the launcher started {counted(comm.size, 'rank')}; "
                "the number of calls is --iterations"
            )
        peer, why_none = find_peer(comm, args) if len(variants) == 1 else (None, "")
        for note in [*notes, *[f"no comparison with mpi4py: {why_none}"] * bool(why_none)] if is_first_rank else ():
            _print_note(note)
        return measure(Bench(comm, options.BENCHMARKS[args.collective], variants[0], memory, peer), variants[1:])
    except InvalidArgument as error:
        if is_first_rank:
            _print_note(str(error))
        return 2


def _checked_variants(args: argparse.Namespace, ranks: int, *, writes: bool) -> list[argparse.Namespace]:
    options.complete(args)
    variants = nccl_tests.variants(args, ranks, reduces=options.BENCHMARKS[args.collective].reduces)
    for variant in variants:
        options.check(variant, ranks, writes=writes)
    return variants


def _print_note(sentence: str) -> None:
    print(f"pycoll bench: {sentence}", file=sys.stderr)


def measure(bench: Bench, more: Sequence[argparse.Namespace] = ()) -> int:
    """Measures all sizes, prints the table, and returns 1 if a result was wrong.

    more: options for further passes over the sizes, such as with another dtype. Their rows go into the same table.
    """
    args, is_first_rank = bench.arguments, bench.comm.rank == 0
    environment = environment_of(bench) | {"hosts": bench.comm.hosts, "mpi_network": describe_mpi()}
    table, results = TABLES[args.format](bench), []
    if is_first_rank:
        header(bench, environment)
        print(*table.head(), sep="\n", flush=True)
    for variant in (args, *more):
        if variant is not args:
            bench.arguments, bench.memory = variant, Memory(bench.comm, variant)
        for size in args.sizes if bench.collective.has_data else [0]:
            measured = [bench.measure(size, placement) for placement in bench.placements]
            results += measured
            if is_first_rank:
                print(*table.rows(measured), sep="\n", flush=True)
    # Scripts may read the last line of the default table, so the summary needs one of the options of nccl-tests.
    if is_first_rank and (
        args.format == "nccl-tests" or (args.format == "pycoll" and options.has_nccl_tests_sizes(args))
    ):
        print(*summary(results), sep="\n", flush=True)
    if is_first_rank and args.json:
        others = ("json", "plot", "ranks", "main", "command", "words", "short_n")
        settings = {key: value for key, value in vars(args).items() if key not in others}
        document = {"schema": "pycoll-bench/1", "environment": environment, "settings": settings, "results": results}
        args.json.write_text(json.dumps(document, indent=1) + "\n")
    if is_first_rank and args.plot:
        plot(args.plot, environment, results)
    wrong = any(result["wrong"] or (result["peer"] or {}).get("wrong") for result in results)
    if wrong and is_first_rank:
        _print_note(f"wrong results: see the column {'Validation' if args.format == 'osu' else '#wrong'}")
    return int(wrong)
