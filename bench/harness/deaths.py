"""The harness of recovery: the same random deaths for each library, the ranks' loop, and the report.

Ranks write the events of tests/faults: "fault" at the death, "recovered" at the first sum after it, or "wrong".
"""

import argparse
import math
import os
import random
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
from faults.events import events_of
from faults.events import note as note

from . import machine
from .command import parser_with_json
from .document import save, settings_of

COUNT, LIMIT = 1 << 20, 20  # elements of a sum, and seconds that one trial may take
#: once(args, ranks, victim, seconds until it dies): milliseconds until all others have their sum, "hung" or "wrong".
Once = Callable[[argparse.Namespace, int, int, float], float | str]


def parser_of_deaths(doc: str | None) -> argparse.ArgumentParser:
    parser = parser_with_json(doc)
    parser.add_argument("--count", type=int, default=200, help="number of kills for each world size")
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8], help="world sizes")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    return parser


def die_after(rank: int, seconds: float) -> None:
    def die() -> None:
        note(rank, "fault")
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Timer(seconds, die).start()


def sum_until_loss(comm: Any, victim: int, after: float) -> None:
    """A rank of pycoll, with a communicator that continues."""
    rank, x, members = comm.rank, np.empty(COUNT, np.float32), [victim]
    if rank == victim:
        die_after(rank, after)
    while victim in members:
        x[:] = rank + 1
        members = comm.allreduce(x, wait=False).members
        if not (x == sum(members) + len(members)).all():
            note(rank, "wrong")
    note(rank, "recovered")
    comm.barrier()


def times_of(output: str) -> dict[str, list[float]]:
    """When the ranks wrote each kind of event."""
    times: dict[str, list[float]] = {}
    for event in events_of(output):
        times.setdefault(event["event"], []).append(event["at"])
    return times


def recovery_ms(output: str, size: int) -> float | str:
    """What once() returns, from all that the ranks have printed."""
    times = times_of(output)
    if "wrong" in times or ("recovered" in times and "fault" not in times):
        return "wrong"
    is_complete = len(times.get("recovered", ())) == size - 1
    return 1e3 * (max(times["recovered"]) - times["fault"][0]) if is_complete else "hung"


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
