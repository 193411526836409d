"""`pycoll advise`: benchmarks the network and the codecs, and recommends one by the rule of codec="auto".

    pycoll run -n 4 -m pycoll.cli advise --parameters 25e6 --optimizer adamw
    mpirun -n 4 pycoll advise --from train.py:make_model --compute 0.15 --verify
    pycoll advise --ranks 8,64,...,65536 --bandwidth 100Gbit --latency 20us --compute 0.5 --plot scale.png

docs/reference/commands.md explains the output and the limits of the predictions.
"""

import argparse
import importlib.util
import json
import os
from dataclasses import asdict
from pathlib import Path
from typing import Any

from ...codec import Codec, parse
from ...comm import init
from ...comm.internal import disable_default_compression
from ...errors import InvalidArgument
from ...runtime.environment.launcher import is_launched
from ...training.gradients.auto.candidates import FACTORED
from .. import values
from ..error import CommandError
from . import evidence, groups, local_methods, report, scaling, speeds, verify, workload
from .cost import MOST_RANKS, Bucket

CODECS = f"bf16,int8,fp8,int4,sign,topk:0.01,topk:0.01+int8,shared,powersgd:4,elias:3,elias:2,{','.join(FACTORED)}"
MOST_PARAMETERS = 10**13  # The limit exists because each matrix of a million parameters is listed.
# These are the defaults for a list of --ranks, each with its spelling on the command line.
ASSUMED = {"parameters": (25 * 10**6, "25e6"), "compute": (1.0, "1")}
ASSUMED_LINK = {"bandwidth": (1.25e9, "10Gbit"), "latency": (50e-6, "50us")}
NEEDS_LAUNCHER = """started alone, so there is no network to measure. Run it under a launcher:
    pycoll run -n 4 -m pycoll.cli advise --parameters 25e6
    mpirun -n 4 pycoll advise --parameters 25e6
or describe the network, so that only the kernels are measured:
    pycoll advise --parameters 25e6 --ranks 64 --bandwidth 1.25e9 --latency 50e-6"""


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser(
        "advise",
        help="predict whether compression saves time, and how a job scales",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--parameters", type=values.count, metavar="N", help="float32 parameters, in buckets of 25 MiB")
    what.add_argument("--buckets", type=values.sizes, metavar="25M,10M", help="size of each bucket in bytes")
    what.add_argument(
        "--from", dest="model", metavar="FILE.py:FUNCTION", help="returns a torch model or (model, optimizer)"
    )
    add("--codecs", default=CODECS, metavar="A,B", help=f"codecs to compare (default {CODECS.replace(',', ', ')})")
    add("--methods", metavar="A,B", help="local methods such as diloco, or none (default: all; none with --codecs)")
    add("--optimizer", metavar="NAME", help="selects the quality benchmark (default: that of --from, or adamw)")
    add("--compute", type=values.duration, default=0.0, metavar="S", help="compute time per step, in seconds")
    add("--ranks", type=groups.rank_counts, metavar="P", help="world size, or a list such as 8,64,...,65536")
    add("--ranks-per-node", type=int, metavar="N", help="ranks that share a node and its link (default 1)")
    add("--bandwidth", type=values.rate, metavar="B", help="per node and direction, in bytes/s or such as 10Gbit")
    add("--latency", type=values.duration, metavar="S", help="one-way latency in seconds, or such as 50us")
    add("--seconds", type=values.duration, default=0.3, help="duration of each measurement (default 0.3)")
    add("--verify", action="store_true", help="also run each codec, but no local method, to check the predictions")
    add(
        "--json",
        type=Path,
        metavar="FILE",
        help="also write the results to FILE: `local_rows` has the local methods, `scaling` the world sizes, "
        "and a row's `price` is its quality loss in per cent",
    )
    add("--plot", type=Path, metavar="FILE", help="plot a list of --ranks as .png, .svg or .pdf; needs matplotlib")
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    assumed = fill_in_defaults(args) if is_list(args) else []
    if not (args.parameters is not None or args.buckets or args.model):
        raise CommandError("one of the arguments --parameters --buckets --from is required")
    if not is_launched() and None in (args.ranks, args.bandwidth, args.latency):
        raise CommandError(NEEDS_LAUNCHER)
    check(args)

    codecs, methods = codecs_of(args.codecs), methods_of(args)
    with init() as comm:
        disable_default_compression(comm)  # Synthetic data would make the links look faster than they are.
        if comm.rank == 0:
            check_files(args)
        buckets, optimizer = workload_of(args)
        benchmark = evidence.benchmark_for(optimizer or "")
        measured = speeds.group_of(comm, args.seconds)
        largest = max((b for b in buckets if b.compressed), key=lambda b: b.count, default=buckets[0])
        timed = list(dict.fromkeys(filter(None, [*codecs.values(), *map(local_methods.codec_of, methods)])))
        speed_of = dict(zip(timed, speeds.speeds_of(comm, timed, largest, args.seconds), strict=True))
        add = speeds.add_speed(comm, args.seconds)
        training = report.Training(buckets, codecs, methods, speed_of, add, args.compute, benchmark, bool(args.methods))
        requested = groups.asked(args, measured, add)
        if comm.rank != 0 and not args.verify:
            return 0
        predictions = [scaling.predict(training, group) for group in requested]
        last = predictions[-1]
        if is_list(args):
            origin = "measured" if (args.bandwidth, args.latency) == (None, None) else "as specified"
            origin = "assumed" if any(words.startswith("--bandwidth") for words in assumed) else origin
            scaling.show(training, predictions, origin, assumed)
            reason = scaling.recommendation(predictions)
        else:
            runnable = training._replace(codecs=last.codecs)
            last = last._replace(rows=report.with_break_evens(runnable, last.rows, last.group))
            if args.verify:
                last = last._replace(rows=verify.verified(comm, last.codecs, buckets, last.rows, args.seconds))
            if comm.rank != 0:
                return 0
            report.show([*last.rows, *last.local], buckets, last.group, measured, args.compute, benchmark)
            for note in scaling.notes(last):
                print(note)
            reason = report.recommendation(runnable, last.rows, last.group, last.local)
        print(report.origin_of_prices(benchmark, optimizer))
        print(reason)
        if args.json:
            document = {
                "schema": "pycoll-advise/1",
                **last.document(),
                "measured": asdict(measured),
                "buckets": [asdict(b) for b in buckets],
                "speeds": {name: asdict(s) for name, s in training.speeds.items()},
                "add": add,
                "compute": args.compute,
                "optimizer": optimizer,
                "prices": {key: getattr(benchmark, key) for key in ("optimizer", "task", "measure", "page")},
                "recommendation": reason,
                "scaling": [each.document() for each in predictions] if is_list(args) else [],
            }
            args.json.write_text(json.dumps(finite(document), indent=1) + "\n")
        if args.plot:
            from .plot import plot

            plot(args.plot, training, predictions)
    return 0


def is_list(args: argparse.Namespace) -> bool:
    return len(args.ranks or ()) > 1


def fill_in_defaults(args: argparse.Namespace) -> list[str]:
    """Fills in the options that were left out when --ranks lists several world sizes.

    Returns the assumed values as command-line text, such as "--compute 1".
    """
    given = vars(args) | {"compute": args.compute or None}
    given |= {"parameters": True} if args.buckets or args.model else {}
    wanted = ASSUMED if is_launched() else ASSUMED | ASSUMED_LINK
    missing = {name: value for name, value in wanted.items() if given[name] is None}
    vars(args).update({name: value for name, (value, _) in missing.items()})
    return [f"--{name} {words}" for name, (_, words) in missing.items()]


def check_files(args: argparse.Namespace) -> None:
    """Checks that the --json and --plot files can be written. Call it on the machine that writes them."""
    if args.plot and not importlib.util.find_spec("matplotlib"):
        raise CommandError("--plot needs the package matplotlib: pip install matplotlib")
    for file in filter(None, (args.json, args.plot)):
        if file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK):
            raise CommandError(f"{file} cannot be written")


def check(args: argparse.Namespace) -> None:
    for name in ("parameters", "ranks_per_node", "bandwidth"):
        if getattr(args, name) is not None and not getattr(args, name) >= 1:
            raise CommandError(f"--{name.replace('_', '-')}: wanted at least 1")
    for ranks in args.ranks or ():
        if not 1 <= ranks <= MOST_RANKS:
            raise CommandError(f"--ranks: wanted at least 1 and at most {MOST_RANKS}, got {ranks}")
        if ranks % min(ranks, args.ranks_per_node or 1):
            raise CommandError(f"--ranks: got {ranks}, wanted a multiple of --ranks-per-node {args.ranks_per_node}")
    if args.ranks_per_node and not args.ranks:
        raise CommandError("--ranks-per-node requires --ranks")
    if args.plot and not is_list(args):
        raise CommandError("--plot draws times against ranks: wanted a list of them, such as --ranks 8,64,...,65536")
    if args.plot and args.plot.suffix not in (".png", ".svg", ".pdf"):
        raise CommandError(f"--plot {args.plot}: wanted a name that ends with .png, .svg or .pdf")
    if max(4 * (args.parameters or 0), sum(args.buckets or ())) > 4 * MOST_PARAMETERS:
        raise CommandError(f"--parameters, --buckets: the limit is {MOST_PARAMETERS:g} parameters of 4 bytes")
    if not args.seconds > 0:
        raise CommandError("--seconds: wanted more than 0")
    if args.verify and (args.ranks, args.bandwidth, args.latency) != (None, None, None):
        raise CommandError("--verify runs on this job and cannot be used with --ranks, --bandwidth or --latency")


def codecs_of(names: str) -> dict[str, Codec]:
    try:
        found = {name: parse(name) for name in values.names(names) or [names]}
    except InvalidArgument as error:
        raise CommandError(f"--codecs: {error}") from None
    if None in found.values():
        raise CommandError("--codecs: none is not a codec; the table always includes the uncompressed rows")
    return {name: codec for name, codec in found.items() if codec}


def methods_of(args: argparse.Namespace) -> list[evidence.Result]:
    known = evidence.local_methods()
    if args.methods is None:
        return known if args.codecs == CODECS else []
    wanted = {name.lower() for name in values.names(args.methods)}
    names = sorted({method.method.lower() for method in known})
    if not wanted or wanted - {*names, "none"}:
        raise CommandError(f"--methods: got {args.methods!r}, wanted some of {', '.join(names)}, or none")
    return [method for method in known if method.method.lower() in wanted]


def workload_of(args: argparse.Namespace) -> tuple[list[Bucket], str | None]:
    """Returns the gradient buckets, and the optimizer's name if it is known."""
    if args.model:
        buckets, optimizer = workload.of_script(args.model)
        return buckets, args.optimizer or optimizer
    buckets = workload.of_bytes(args.buckets) if args.buckets else workload.of_parameters(args.parameters)
    return buckets, args.optimizer or None


def finite(value: Any) -> Any:
    """Returns the value with every infinity replaced by None, since JSON has no infinity."""
    if isinstance(value, dict):
        return {key: finite(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [finite(item) for item in value]
    return None if isinstance(value, float) and not -1e300 < value < 1e300 else value
