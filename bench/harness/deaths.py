"""What the survivors*.py benchmarks share: their options, the same random deaths, and the report."""

from __future__ import annotations

import argparse
import math
import random
import sys
from collections.abc import Callable

import numpy as np

from . import machine
from .command import parser_with_json
from .document import save, settings_of

#: once(args, ranks, victim, seconds until it dies): milliseconds until all others have their sum, "hung" or "wrong".
Once = Callable[[argparse.Namespace, int, int, float], float | str]


def parser_of_deaths(doc: str | None) -> argparse.ArgumentParser:
    parser = parser_with_json(doc)
    parser.add_argument("--count", type=int, default=200, help="number of kills for each world size")
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8], help="world sizes")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    return parser


def measure(args: argparse.Namespace, transport: str, once: Once, target: float = math.inf) -> None:
    """Prints a line for each number of ranks, and ends the process: with 1 if anything hung or was wrong, or took more
    milliseconds than the target."""
    environment, results = machine.summary(), []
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
    save(args.json, "pycoll-survivors/1", environment, settings=settings_of(args), results=results)
    sys.exit(any(row["hung"] or row["wrong"] or max(row["ms"]) > target for row in results))
