"""The command line of a benchmark."""

import argparse
import importlib.util
import os
from contextlib import suppress
from pathlib import Path

from ...base.quantities import parse_byte_list, parse_bytes, parse_count
from ...codec import parse as parse_codec
from ...errors import InvalidArgument
from .. import values
from ..machine import ranks_from
from . import nccl_tests
from .case import DTYPES, IN_PLACE, OPS, OUT_OF_PLACE, UNIT
from .collectives import COLLECTIVES
from .point_to_point import POINT_TO_POINT
from .tables import TABLES

BENCHMARKS = COLLECTIVES | POINT_TO_POINT


@values.option_type
def parse_sizes(text: str) -> list[int]:
    """Parses --sizes: "8:64M" doubles, "8:64M:8" multiplies by 8, and "8,1K,1M" is a list."""
    if ":" not in text:
        return parse_byte_list(text)
    first, last, *factor = text.split(":", 2)
    size, end, step = parse_bytes(first), parse_bytes(last), parse_count(factor[0]) if factor else 2
    if not 1 <= size <= end or step < 2:
        raise argparse.ArgumentTypeError(f"sizes must start at 1 or more and grow by 2 or more, got {text}")
    return _geometric_sizes(size, end, step)


def _geometric_sizes(size: int, end: int, factor: int) -> list[int]:
    sizes = []
    while size <= end:
        sizes.append(size)
        size *= factor
    return sizes


def _parse_iterations(text: str) -> str:
    if text != "auto" and not (text.isdigit() and int(text) > 0):
        raise argparse.ArgumentTypeError(f'iterations must be "auto" or a positive number, got {text}')
    return text


def add_to(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "collective",
        type=nccl_tests.collective,
        action=nccl_tests.Collective,
        choices=BENCHMARKS,
        help="a collective, also by its program in nccl-tests, or latency or bandwidth between two ranks",
    )
    add(
        "-n",
        "--ranks",
        type=ranks_from(1),
        action=nccl_tests.Ranks,
        help="number of ranks to start when not run under a launcher (default: 2)",
    )
    add(
        "--sizes",
        type=parse_sizes,
        help="message sizes in bytes: MIN:MAX (doubling), MIN:MAX:FACTOR, or a list such as 8,1K,1M "
        "(default: 8:64M, and 8:4M for latency and bandwidth)",
    )
    add("-b", "--minbytes", type=nccl_tests.size, metavar="SIZE", help="first size, instead of --sizes; 1KB is 1024")
    add("-e", "--maxbytes", type=nccl_tests.size, metavar="SIZE", help="largest size, instead of --sizes")
    add("-f", "--stepfactor", type=values.count, metavar="FACTOR", help="factor between those sizes (default: 2)")
    add("-r", "--root", type=nccl_tests.root, help="root of broadcast, reduce, gather and scatter, or all (default: 0)")
    add(
        "--placement",
        choices=(IN_PLACE, OUT_OF_PLACE, "both"),
        help="whether input and output share memory (default: in-place for broadcast and an uncompressed allreduce)",
    )
    add("--window", type=int, help="messages in flight in the bandwidth test (default: 64)")
    add("--device", choices=("cpu", "cuda"), default="cpu", help="cuda uses torch, one GPU per rank (default: cpu)")
    add("--codec", help="compress allreduce, reduce_scatter or allgather, as with int8 or elias:2; not PowerSGD")
    add("--dtype", choices=DTYPES, default="float32", help="element type (default: %(default)s)")
    add("--op", choices=(*OPS, nccl_tests.ALL), default="sum", help="reduction operator (default: sum)")
    add("--algo", type=str.lower, help="force an algorithm, for example ring")
    add("--symmetric", action="store_true", help="allocate with comm.empty(), so that peers read without a copy")
    add(
        "--iterations",
        type=_parse_iterations,
        default="auto",
        help="calls per size, or auto to fill --seconds (default)",
    )
    add(
        "--seconds",
        type=values.duration,
        default=0.5,
        help="time per size and library with --iterations auto (default: 0.5)",
    )
    add("--warmup", type=int, default=5, help="untimed warm-up calls (default: 5)")
    add("--rounds", type=int, default=7, help="rounds in which pycoll and --peer alternate (default: 7)")
    add(
        "--peer",
        choices=("mpi4py", "none"),
        help="library to compare with (default: mpi4py, if it supports the dtype and op, and the table has a column)",
    )
    add("--no-check", action="store_true", help="do not verify the results")
    add("--format", choices=TABLES, help="layout of the table (default: pycoll, and osu for latency and bandwidth)")
    add("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    add("--plot", type=Path, metavar="FILE", help="plot the results to a .png, .svg or .pdf file; needs matplotlib")
    nccl_tests.add_to(parser)


def complete(args: argparse.Namespace) -> None:
    """Fills in the defaults that depend on other options. Raises InvalidArgument where options do not go together."""
    name, benchmark = args.collective, BENCHMARKS[args.collective]
    args.sizes = _sizes_to_measure(args)
    args.format = args.format or ("osu" if name in POINT_TO_POINT else "pycoll")
    if args.format == "osu" and name not in POINT_TO_POINT:
        raise InvalidArgument(f"--format osu is for latency and bandwidth, got {name}")
    if args.format == "nccl-tests":
        if name in POINT_TO_POINT or not benchmark.has_data:
            raise InvalidArgument(f"--format nccl-tests is for collectives that move data, got {name}")
        if args.placement not in (None, "both"):
            raise InvalidArgument(f"--format nccl-tests shows both placements, got --placement {args.placement}")
        args.placement = "both"
    if args.placement not in (None, "both", *benchmark.placements):
        raise InvalidArgument(f"--placement {args.placement}: {name} runs only {benchmark.placements[0]}")
    if args.is_nccl_tests and not benchmark.has_root:  # nccl-tests ignores it there.
        args.root = None
    if args.root is not None and not benchmark.has_root:
        raise InvalidArgument(f"--root {args.root} is for broadcast, reduce, gather and scatter, got {name}")
    if benchmark.has_root:
        args.root = args.root or 0
    if args.window is not None and name != "bandwidth":
        raise InvalidArgument(f"--window {args.window} is for bandwidth, got {name}")
    if name == "bandwidth" and args.window is None:
        args.window = 64
    if args.codec is not None and parse_codec(args.codec) is None:
        args.codec = None
    args.placement = args.placement or (OUT_OF_PLACE if args.codec else benchmark.placements[0])


def has_nccl_tests_sizes(args: argparse.Namespace) -> bool:
    return (args.minbytes, args.maxbytes, args.stepfactor) != (None, None, None)


def _sizes_to_measure(args: argparse.Namespace) -> list[int]:
    if args.sizes is not None:
        if has_nccl_tests_sizes(args):
            raise InvalidArgument("wanted either --sizes or -b, -e and -f, got both")
        return args.sizes
    first, last, factor = args.minbytes, args.maxbytes, 2 if args.stepfactor is None else args.stepfactor
    if first is None:
        first = 8 if last is None else min(8, last)
    if last is None:
        last = max(first, (4 if args.collective in POINT_TO_POINT else 64) << 20)
    if not 1 <= first <= last:
        raise InvalidArgument(f"wanted sizes with 1 <= -b <= -e, got -b {first} and -e {last}")
    if factor < 2:
        raise InvalidArgument(f"-f {factor}: wanted a factor of at least 2")
    return _geometric_sizes(first, last, factor)


def _check_codec(args: argparse.Namespace) -> None:
    benchmark, option = BENCHMARKS[args.collective], f"--codec {args.codec}"
    if not benchmark.takes_codec:
        raise InvalidArgument(f"{option} is for allreduce, reduce_scatter and allgather, got {args.collective}")
    if args.dtype not in ("float32", "float16", "bfloat16"):
        raise InvalidArgument(f"{option} is for float32, float16 and bfloat16, got --dtype {args.dtype}")
    if benchmark.reduces and args.op not in ("sum", "avg"):
        raise InvalidArgument(f"{option} is for sum and avg, got --op {args.op}")
    if getattr(parse_codec(args.codec), "needs_matrices", False):
        raise InvalidArgument(f"{option} needs matrices, but the arrays here are flat: use pycoll advise --verify")


def check(args: argparse.Namespace, ranks: int, *, writes: bool) -> None:
    """Raises InvalidArgument for options that cannot work. `writes` is true in the process that writes the files."""
    if args.collective in POINT_TO_POINT and ranks != 2:
        raise InvalidArgument(f"{args.collective} needs exactly 2 ranks, got {ranks}")
    if args.root is not None and not 0 <= args.root < ranks:
        raise InvalidArgument(f"--root {args.root}: wanted a rank from 0 to {ranks - 1}")
    if args.window is not None and args.window < 1:
        raise InvalidArgument(f"--window {args.window}: wanted at least 1 message")
    if args.codec:
        _check_codec(args)
    if args.op in ("and", "or", "xor") and args.dtype in UNIT:
        raise InvalidArgument(f"--op {args.op} is for integers, --dtype is {args.dtype}")
    if args.rounds < 1:
        raise InvalidArgument(f"--rounds {args.rounds}: wanted at least 1 round")
    if args.algo and args.collective in ("sendrecv", "barrier", *POINT_TO_POINT):
        raise InvalidArgument(f"--algo {args.algo}: {args.collective} has no choice of algorithms")
    if args.plot and args.plot.suffix not in (".png", ".svg", ".pdf"):
        raise InvalidArgument(f"--plot {args.plot}: wanted a name that ends with .png, .svg or .pdf")
    if args.plot and not BENCHMARKS[args.collective].has_data:
        raise InvalidArgument(f"--plot draws times against sizes, and {args.collective} has no size")
    for what, package, is_used in (
        ("--plot", "matplotlib", args.plot and writes),
        ("bfloat16", "torch", args.dtype == "bfloat16" and args.device == "cpu"),  # Memory checks for a device.
    ):
        if is_used and not importlib.util.find_spec(package):
            raise InvalidArgument(f"{what} needs the package {package}: pip install {package}")
    for file in filter(None, (args.json, args.plot) if writes else ()):
        with suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
        if file.is_dir() or not file.parent.is_dir() or not os.access(file.parent, os.W_OK):
            raise InvalidArgument(f"{file} cannot be written")
