"""`pycoll tune`: benchmarks the algorithms of each collective and saves the fastest for pycoll.init() to load.

Under mpirun or `pycoll run` it measures those ranks; alone it starts `-n` ranks itself. The table is
~/.config/pycoll/tuned.json (XDG_CONFIG_HOME and PYCOLL_TUNED are heeded):

    {"version": 1, "entries": [{"collective": "allreduce", "transport": "shm", "ranks": 2, "bytes": 65536,
                                "algo": "direct", "seconds": 4.1e-06}, ...]}

`bytes` is what the call's cost grows with: the array of allreduce, broadcast and reduce; all chunks together of
reduce_scatter (in), allgather and gather (out), scatter (in), alltoall (what one rank sends). `seconds` is for
one call: median over batches, slowest rank. An entry applies from its `bytes` up to the next entry's. Its algorithm is
"auto" where none was clearly faster than the default. With `--device cuda` arrays are on GPUs and NCCL is measured too;
those entries have "device": "cuda". Entries for other world sizes, transports and devices are kept.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from .. import _core
from ..base.checksums import with_checksum
from ..base.files import read_checked_json, read_json
from ..comm import init
from ..comm.internal import disable_default_compression
from ..errors import InvalidArgument
from ..runtime.environment.launcher import is_launched
from ..runtime.environment.settings import tuned_path
from ..runtime.environment.tuning import VERSION, Rule, check_table_version, rules_of
from . import values
from .error import CommandError
from .machine import ranks_from
from .run import launch
from .table import table

# Two times count as a tie, within noise, unless their ratio is below this.
TIE = 0.97
ROUNDS = 7
Call = Callable[[str | None], object]


class Arrays(NamedTuple):
    """The array operations of one device.

    zeros(count) allocates a float32 array, and finish() waits until the device has finished its work.
    """

    zeros: Callable[[int], Any]
    finish: Callable[[], object]

    @staticmethod
    def on(device: str, rank: int) -> Arrays:
        """Returns the operations for "cpu" or "cuda". `rank` is the local rank, which selects the GPU."""
        if device == "cpu":
            import numpy as np

            return Arrays(partial(np.zeros, dtype=np.float32), lambda: None)
        try:
            import torch
        except ModuleNotFoundError:
            raise InvalidArgument("tune: --device cuda requires torch, which is not installed") from None
        if not torch.cuda.is_available():
            raise InvalidArgument("tune: --device cuda requires a GPU, but torch found none")
        torch.cuda.set_device(rank % torch.cuda.device_count())
        return Arrays(partial(torch.zeros, dtype=torch.float32, device="cuda"), torch.cuda.synchronize)


class Row(NamedTuple):
    """The algorithm chosen for one collective and size.

    `default` and `seconds` are the seconds per call with the default algorithm and with the chosen one.
    """

    kind: str
    bytes: int
    default: float
    algo: str
    seconds: float


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("tune", help="find the fastest algorithms", description=(__doc__ or "").split("\n")[0])
    add = parser.add_argument
    add("-n", "--ranks", type=ranks_from(2), default=2, help="ranks to start if not run by a launcher (default 2)")
    add("--collectives", default="", metavar="A,B", help="collectives to tune (default: all)")
    add("--least", type=values.size, default=64, metavar="BYTES", help="smallest size (default 64)")
    add("--most", type=values.size, default=16 << 20, metavar="BYTES", help="largest size (default 16 MiB)")
    add("--factor", type=int, default=4, help="ratio between consecutive sizes (default 4)")
    add("--seconds", type=values.duration, default=0.1, help="duration of each measurement (default 0.1)")
    add("--device", type=str.lower, choices=("cpu", "cuda"), default="cpu", help="device of the arrays (default cpu)")
    add(
        "--output",
        type=Path,
        default=tuned_path(),
        help="file to write (default: PYCOLL_TUNED, else pycoll/tuned.json in XDG_CONFIG_HOME or ~/.config)",
    )
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    if unknown := [name for name in values.names(args.collectives) if name not in _core.KINDS[1:]]:
        raise CommandError(f"--collectives: {unknown[0]!r} is not one of {', '.join(_core.KINDS[1:])}")
    if not is_launched():
        if why := refusal(args, args.ranks):
            raise CommandError(why)
        return launch.run_command(args.ranks, args.words)

    # The shipped defaults are measured, not an earlier table's choices.
    os.environ["PYCOLL_TUNED"] = os.devnull
    os.environ.pop("PYCOLL_ALGO", None)
    with init() as comm:
        disable_default_compression(comm)  # Synthetic data would make the links look faster than they are.
        if why := comm.broadcast_object(refusal(args, comm.size) if comm.rank == 0 else None):
            raise CommandError(why)
        rows = measure_all(comm, args)
        if comm.rank == 0:
            show(rows)
            write(args.output, rows, comm.transport, comm.size, args.device)
            print(f"Wrote {len(rows)} entries for {comm.size} ranks over {comm.transport} to {args.output}")
    return 0


def refusal(args: argparse.Namespace, ranks: int) -> str:
    """Returns why tuning should not start (no size to measure, or an unusable --output), or "" if it can.

    Call it on the machine that stores the table.
    """
    if not sizes(args, ranks):
        return f"--most is {args.most} bytes, but the smallest size to measure is {max(args.least, 4 * ranks)}"
    if args.output.is_dir():
        return f"--output {args.output} is a directory; expected a file"
    try:
        table = read_json("--output", args.output) if args.output.is_file() else None
    except InvalidArgument:  # a damaged table is replaced
        return ""
    try:
        check_table_version("--output", args.output, table)
    except InvalidArgument as version_error:
        return f"{version_error}, or name another file"
    return ""


def calls(comm: Any, zeros: Callable[[int], Any], count: int) -> dict[str, Call]:
    """Returns a function for each collective, which runs it once with the algorithm that it is given.

    count: the number of float32 elements in each rank's chunk.
    """
    part, full, out = zeros(count), zeros(count * comm.size), zeros(count * comm.size)
    return {
        "allreduce": lambda algo: comm.allreduce(full, algo=algo),
        "reduce_scatter": lambda algo: comm.reduce_scatter(full, part, algo=algo),
        "allgather": lambda algo: comm.allgather(part, out, algo=algo),
        "broadcast": lambda algo: comm.broadcast(full, algo=algo),
        "reduce": lambda algo: comm.reduce(full, algo=algo),
        "gather": lambda algo: comm.gather(part, out if comm.rank == 0 else None, algo=algo),
        "scatter": lambda algo: comm.scatter(full if comm.rank == 0 else None, part, algo=algo),
        "alltoall": lambda algo: comm.alltoall(full, out, algo=algo),
    }


def slowest(comm: Any, seconds: float) -> float:
    import numpy as np

    return float(comm.allreduce(np.array([seconds]), "max")[0])


def measure(
    comm: Any, call: Call, finish: Callable[[], object], names: Sequence[str | None], seconds: float
) -> dict[str | None, float]:
    """Returns the seconds per call of each algorithm: the median over batches on the slowest rank.

    The key None is the default. Algorithms take turns, batch by batch, so that changes in load affect them alike.
    """
    batches: dict[str | None, int] = {}
    times: dict[str | None, list[float]] = {}
    for name in names:
        try:
            call(name)
        # The algorithm is unavailable on all ranks: "direct" lacks shared memory, or a library is missing.
        except InvalidArgument:
            continue
        first = slowest(comm, time_batch(comm, partial(call, name), 3, finish))
        batches[name] = max(1, min(5000, int(seconds / ROUNDS / max(first, 1e-7))))
    for _ in range(ROUNDS):
        for name, count in batches.items():
            times.setdefault(name, []).append(time_batch(comm, partial(call, name), count, finish))
    return {name: slowest(comm, statistics.median(samples)) for name, samples in times.items()}


def time_batch(comm: Any, call: Callable[[], object], count: int, finish: Callable[[], object] = lambda: None) -> float:
    """Returns the mean seconds per call of `count` consecutive calls."""
    comm.barrier()
    start = time.perf_counter()
    for _ in range(count):
        call()
    finish()
    return (time.perf_counter() - start) / count


def sizes(args: argparse.Namespace, ranks: int) -> list[int]:
    """Returns the sizes to measure, each in bytes of all ranks' float32 chunks together."""
    found, size = [], max(args.least, 4 * ranks)
    while size <= args.most:
        found.append(size // (4 * ranks) * (4 * ranks))
        size *= max(2, args.factor)
    return found


def fastest(times: dict[str | None, float], before: str | None) -> str | None:
    """Returns the algorithm to store for one size, or None unless one is clearly faster than the default.

    `before`, the choice for the next smaller size, wins a tie among the clearly faster algorithms.
    """
    faster = {name: seconds for name, seconds in times.items() if seconds < times[None] * TIE}
    best = min(faster, key=faster.__getitem__, default=None)
    return before if faster.get(before, inf) * TIE < times[best] else best


def measure_all(comm: Any, args: argparse.Namespace) -> list[Row]:
    """Measures every collective at every size. Collective."""
    arrays = Arrays.on(args.device, comm.node_rank)
    others = ["nccl" if args.device == "cuda" else "mpi"]
    rows: list[Row] = []
    chosen: dict[str, str | None] = {}
    for size in sizes(args, comm.size):
        for kind, call in calls(comm, arrays.zeros, size // 4 // comm.size).items():
            names = _core.algorithms(kind) + others
            if len(names) < 2 or kind not in (values.names(args.collectives) or [kind]):
                continue
            if comm.transport != "shm":  # There "direct" is the default wherever it can run, and tables cannot name it.
                names.remove("direct")
            if comm.rank == 0 and sys.stderr.isatty():
                print(f"\r{kind:15}{size:>12} bytes", end="", file=sys.stderr, flush=True)
            times = measure(comm, call, arrays.finish, [None, *names], args.seconds)
            best = chosen[kind] = fastest(times, chosen.get(kind))
            rows.append(Row(kind, size, times[None], best or "auto", times[best]))
    return rows


def show(rows: list[Row]) -> None:
    """Prints a table of the chosen algorithms' times beside the default ones."""
    cells = [
        (r.kind, r.bytes, f"{r.default * 1e6:.1f}", f"{r.seconds * 1e6:.1f}", f"{r.default / r.seconds:.2f}x", r.algo)
        for r in sorted(rows)
    ]
    print(table(("collective", "bytes", "default µs", "tuned µs", "speedup", "algorithm"), cells, "<>>>><"))


def write(path: Path, rows: list[Row], transport: str, ranks: int, device: str) -> None:
    """Atomically replaces the file's entries for this transport, number of ranks and device."""
    old: list[tuple[dict[str, Any], Rule]] = []
    if path.is_file():
        try:
            content, is_intact = read_checked_json("--output", path)
            rules = rules_of(content, is_intact)
            old = list(zip(content["entries"], rules, strict=True))
        except ValueError as error:
            print(f"pycoll tune: {path} is replaced because it is not a valid table: {error}", file=sys.stderr)
    key = {"transport": transport, "ranks": ranks} | ({"device": device} if device != "cpu" else {})
    new = [{"collective": r.kind, **key, "bytes": r.bytes, "algo": r.algo, "seconds": r.seconds} for r in sorted(rows)]
    measured = (transport, ranks, device == "cuda")
    kept = [
        entry
        for entry, (_, entry_transport, size, _, _, on_device) in old
        if (entry_transport, size, on_device) != measured
    ]
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as file:
        file.write(with_checksum(json.dumps({"version": VERSION, "entries": [*kept, *new]}, indent=1)))
    Path(file.name).replace(path)
