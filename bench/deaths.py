"""What the survivors*.py benchmarks share: their options, the same random deaths, and the report."""

from __future__ import annotations

import argparse
import math
import random
import socket
import sys
from collections.abc import Callable

import numpy as np
from document import environment, write

#: once(args, ranks, victim, seconds until it dies): milliseconds until all others have their sum, "hung" or "wrong".
Once = Callable[[argparse.Namespace, int, int, float], float | str]


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def parser_of(doc: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=(doc or "").split("\n")[0])
    parser.add_argument("--count", type=int, default=200, help="of deaths, for each number of ranks (200)")
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", metavar="FILE", help="write results there as well")
    return parser


def measure(args: argparse.Namespace, transport: str, once: Once, target: float = math.inf) -> None:
    """Prints a line for each number of ranks, and ends the process: with 1 if anything hung or was wrong, or took more
    milliseconds than the target."""
    head, results = {"schema": "pycoll-survivors/1", "environment": environment()}, []
    for size in args.ranks:
        draw = random.Random(f"{args.seed}:{size}")
        found = [once(args, size, draw.randrange(size), draw.uniform(0, 0.1)) for _ in range(args.count)]
        hung, wrong, ms = found.count("hung"), found.count("wrong"), [x for x in found if isinstance(x, float)]
        median, late = np.percentile(ms, [50, 99]) if ms else (0.0, 0.0)
        print(
            f"{transport}, {size} ranks, {args.count} deaths: {hung} hung, {wrong} wrong; next sum after "
            f"{median:.1f} ms (median), {late:.1f} (p99), {max(ms, default=0):.1f} (most)",
            flush=True,
        )
        row = {"transport": transport, "ranks": size, "count": args.count}
        results.append({**row, "hung": hung, "wrong": wrong, "ms": ms})
    if args.json:
        settings = {key: value for key, value in vars(args).items() if key != "json"}
        write(args.json, {**head, "settings": settings, "results": results})
    sys.exit(any(row["hung"] or row["wrong"] or max(row["ms"]) > target for row in results))
