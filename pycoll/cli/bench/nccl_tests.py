"""Translates command lines of nccl-tests, such as `all_reduce_perf -b 8 -e 128M -f 2 -g 8 -n 20`, to pycoll's options.

A command line is read as nccl-tests would read it if it has a program name such as all_reduce_perf, or an option that
only nccl-tests has. It then gets the table and defaults of nccl-tests, and -n counts iterations instead of ranks.
"""

import argparse
import importlib.util
import itertools
import re
from typing import Any

from ...base.quantities import parse_bytes
from ...errors import InvalidArgument
from .. import values

ALL = "all"
TYPE_NAMES = {"float16": "half", "float32": "float", "float64": "double"}
_DTYPES = ("int8", "uint8", "int32", "uint32", "int64", "uint64", "float16", "float32", "float64", "bfloat16")
_OPS = ("sum", "prod", "max", "min", "avg")
_COLLECTIVE_BY_PROGRAM = {"all_reduce": "allreduce", "all_gather": "allgather"}
_MAX_SIZE_COUNT = 100_000
# Options without a counterpart here: their names, the value that says what pycoll does anyway, and what that is.
_IGNORED_OPTIONS = {
    "average": ("-a", 3, "times are those of the slowest rank"),
    "parallel_init": ("-p", 0, "each rank is a process"),
    "blocking": ("-z", None, ""),
    "cudagraph": ("-G", 0, "calls are not captured in a graph"),
    "report_cputime": ("-C", 0, "times include the device's work"),
}


class Collective(argparse.Action):
    """The argparse action that stores the collective, and notes whether it was named as a program of nccl-tests."""

    def __call__(self, _parser: Any, namespace: argparse.Namespace, name: Any, _option: str | None = None) -> None:
        namespace.collective = str(name)
        namespace.is_nccl_tests = namespace.is_nccl_tests or isinstance(name, _ProgramName)


class _ProgramName(str):
    """The name of a collective that the user gave as an nccl-tests program, such as all_reduce_perf."""


def collective(text: str) -> str:
    name = _COLLECTIVE_BY_PROGRAM.get(stem := text.removesuffix("_perf"), stem)
    return text if name == text else _ProgramName(name)


class Ranks(argparse.Action):
    """The argparse action for -n and --ranks. It stores -n as `short_n`, since -n means iterations in nccl-tests."""

    def __call__(self, _parser: Any, namespace: argparse.Namespace, count: Any, option: str | None = None) -> None:
        if option == "-n":
            namespace.short_n = count
        else:
            namespace.ranks = count


class _NcclTestsOption(argparse.Action):
    def __call__(self, _parser: Any, namespace: argparse.Namespace, value: Any, _option: str | None = None) -> None:
        setattr(namespace, self.dest, value)
        namespace.is_nccl_tests = True


@values.option_type
def size(text: str) -> int:
    """Parses a size like nccl-tests, which reads only the first letter of a unit, so that 1KB is 1024 bytes."""
    return parse_bytes(re.sub(r"(?i)(?<=[KMGT])B\s*$", "", text))


@values.option_type
def root(text: str) -> int | str:
    return ALL if text == ALL else int(text)


def add_to(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(is_nccl_tests=False, short_n=None)
    group = parser.add_argument_group(
        "options of nccl-tests", "These make -n count calls, and 32 MiB the default size."
    )

    def add(*names: str, metavar: str = "N", **more: Any) -> None:
        group.add_argument(*names, action=_NcclTestsOption, metavar=metavar, **{"type": values.count, **more})

    types = [TYPE_NAMES.get(dtype, dtype) for dtype in _DTYPES]
    add("-g", "--ngpus", help="without a launcher, start N times -t ranks, at least 2; under one, both must be 1")
    add("-t", "--nthreads", help="multiplies -g")
    add("-i", "--stepbytes", type=size, metavar="SIZE", help="increment between sizes without -f (default: 1M)")
    add("-d", "--datatype", type=str.lower, choices=[*types, ALL], metavar="TYPE", help=f"{', '.join(types)} or all")
    add("-o", dest="op", type=str.lower, choices=[*_OPS, ALL], metavar="OP", help=f"{', '.join(_OPS)} or all")
    add("--iters", help="calls per size (default: 20)")
    add("-m", "--agg_iters", help="multiplies the calls per size")
    add("-w", "--warmup_iters", dest="warmup", help="the same as --warmup")
    add("-c", "--check", help="0 means --no-check")
    add("-N", "--run_cycles", help="measure everything N times")
    add("-R", "--local_register", help="1 or more means --symmetric")
    add("-T", "--timeout", type=values.deadline, metavar="S", help="timeout of each operation")
    for name, (short, _, _) in _IGNORED_OPTIONS.items():
        add(short, f"--{name}", help="accepted, without effect")


def translate(args: argparse.Namespace) -> list[str]:
    """Converts the nccl-tests options in `args` to pycoll's, and returns a note for each option that is ignored."""
    if not args.is_nccl_tests:
        args.ranks = args.short_n or args.ranks
        return []
    for name in ("ngpus", "nthreads", "stepbytes", "iters", "agg_iters", "run_cycles"):
        if vars(args)[name] == 0:
            raise InvalidArgument(f"--{name} 0: wanted at least 1")
    args.format = args.format or "nccl-tests"
    args.dtype = {theirs: ours for ours, theirs in TYPE_NAMES.items()}.get(args.datatype, args.datatype) or args.dtype
    args.no_check = args.no_check or args.check == 0
    args.symmetric = args.symmetric or bool(args.local_register)
    if args.iterations == "auto":
        args.iterations = str((args.iters or args.short_n or 20) * (args.agg_iters or 1))
    if args.sizes is None and (args.stepfactor or 1) == 1:
        first = min(32 << 20, args.maxbytes or 32 << 20) if args.minbytes is None else args.minbytes
        last = max(first, 32 << 20) if args.maxbytes is None else args.maxbytes
        sizes = range(first, last + 1, args.stepbytes or 1 << 20)
        if not 0 < len(sizes) <= _MAX_SIZE_COUNT:
            raise InvalidArgument(
                f"-b {first} and -e {last} give {len(sizes):,} sizes, wanted 1 to {_MAX_SIZE_COUNT:,}"
            )
        args.sizes, args.minbytes, args.maxbytes, args.stepfactor = list(sizes), None, None, None
        args.stepbytes = sizes.step
    else:
        args.stepbytes = None
    given = ((option, vars(args)[name], usual, why) for name, (option, usual, why) in _IGNORED_OPTIONS.items())
    return [
        f"{option} {value} is ignored: {why}"
        for option, value, usual, why in given
        if why and value not in (None, usual)
    ]


def ranks_per_process(args: argparse.Namespace) -> int:
    """Returns how many ranks per process -g and -t ask for. In pycoll, a process is always one rank."""
    return (args.ngpus or 1) * (args.nthreads or 1)


def variants(args: argparse.Namespace, ranks: int, *, reduces: bool) -> list[argparse.Namespace]:
    """Returns the options of each pass over the sizes. There are several if the type, operator or root is "all"."""
    has_torch = importlib.util.find_spec("torch") is not None
    dtypes = [each for each in _DTYPES if has_torch or each != "bfloat16"] if args.dtype == ALL else [args.dtype]
    ops = [args.op] if args.op != ALL else _OPS if reduces else ["sum"]
    roots = range(ranks) if args.root == ALL else [args.root]
    passes = itertools.product(range(args.run_cycles or 1), dtypes, ops, roots)
    return [
        argparse.Namespace(**vars(args) | {"dtype": dtype, "op": op, "root": root}) for _, dtype, op, root in passes
    ]
