"""The command line of a benchmark."""

from __future__ import annotations

import argparse
import importlib.util
import os
from contextlib import suppress
from pathlib import Path

from ...errors import InvalidArgument
from ...quantities import parse_byte_list, parse_bytes, parse_count
from .. import values
from ..machine import ranks_from
from .case import DTYPES, OPS, UNIT
from .collectives import COLLECTIVES


@values.option_type
def parse_sizes(text: str) -> list[int]:
    """ "8:64M" doubles, "8:64M:8" multiplies by 8, "8,1K,1M" is a list."""
    if ":" not in text:
        return parse_byte_list(text)
    first, last, *factor = text.split(":", 2)
    size, end, step = parse_bytes(first), parse_bytes(last), parse_count(factor[0]) if factor else 2
    if not 1 <= size <= end or step < 2:
        raise argparse.ArgumentTypeError(f"sizes must start at 1 or more and grow by 2 or more, got {text}")
    sizes = []
    while size <= end:
        sizes.append(size)
        size *= step
    return sizes


def _iterations(text: str) -> str:
    if text != "auto" and not (text.isdigit() and int(text) > 0):
        raise argparse.ArgumentTypeError(f'iterations must be "auto" or a positive number, got {text}')
    return text


def add_to(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("collective", choices=COLLECTIVES, help="the collective to benchmark")
    add(
        "-n",
        "--ranks",
        type=ranks_from(1),
        default=2,
        help="number of ranks to start when not run under a launcher (default: 2)",
    )
    add(
        "--sizes",
        type=parse_sizes,
        default="8:64M",
        help="message sizes in bytes: MIN:MAX (doubling), MIN:MAX:FACTOR, or a list such as 8,1K,1M (default: 8:64M)",
    )
    add("--dtype", choices=DTYPES, default="float32", help="element type (default: %(default)s)")
    add("--op", choices=OPS, default="sum", help="reduction operator (default: sum)")
    add("--algo", type=str.lower, help="force an algorithm, for example ring")
    add("--symmetric", action="store_true", help="allocate with comm.empty(), so that peers read without a copy")
    add("--iterations", type=_iterations, default="auto", help="calls per size, or auto to fill --seconds (default)")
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
        help="library to compare with (default: mpi4py, if it supports the dtype and op)",
    )
    add("--no-check", action="store_true", help="do not verify the results")
    add("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    add("--plot", type=Path, metavar="FILE", help="plot the results to a .png, .svg or .pdf file; needs matplotlib")


def check(args: argparse.Namespace, *, writes: bool) -> None:
    """Raises InvalidArgument before anything is measured. writes: this process is on the machine of the files."""
    if args.op in ("and", "or", "xor") and args.dtype in UNIT:
        raise InvalidArgument(f"--op {args.op} is for integers, --dtype is {args.dtype}")
    if args.rounds < 1:
        raise InvalidArgument(f"--rounds {args.rounds}: wanted at least 1 round")
    if args.algo and args.collective in ("sendrecv", "barrier"):
        raise InvalidArgument(f"--algo {args.algo}: {args.collective} has no choice of algorithms")
    if args.plot and args.plot.suffix not in (".png", ".svg", ".pdf"):
        raise InvalidArgument(f"--plot {args.plot}: wanted a name that ends with .png, .svg or .pdf")
    if args.plot and not COLLECTIVES[args.collective].has_data:
        raise InvalidArgument(f"--plot draws times against sizes, and {args.collective} has no size")
    needs = [("--plot", "matplotlib")] * bool(args.plot and writes) + [("bfloat16", "torch")] * (
        args.dtype == "bfloat16"
    )
    for what, package in needs:
        if not importlib.util.find_spec(package):
            raise InvalidArgument(f"{what} needs the package {package}: pip install {package}")
    for file in filter(None, (args.json, args.plot) if writes else ()):
        with suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
        if file.is_dir() or not file.parent.is_dir() or not os.access(file.parent, os.W_OK):
            raise InvalidArgument(f"{file} cannot be written")
