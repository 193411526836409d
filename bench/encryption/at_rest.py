"""Overhead of encrypted snapshots and spill files, and whether tampering with a snapshot is detected.

    python bench/run.py at_rest --json out/at-rest.json

One rank. Plain and encrypted runs take turns, and each result is checked:
    snapshot write   save() and wait() of --megabytes of float32 in 16 tensors, to a folder in --folder
    snapshot load    load() of it, from the page cache
    mapreduce        a sort by key of --megabytes of records in 64 MB of memory, so that all of it spills

Columns are medians of seconds, by the clock and of the processor. Then --cases seeded changes of one byte, swaps of
ranges, swaps of files and cuts are made to a small snapshot of two ranks. The exit code is 1 if one of them loads.
"""

import os
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from harness.command import parser_with_json
from harness.document import save, settings_of
from support.tampering import KEY, sweep
from tabulate import tabulate

import pycoll
from pycoll import mapreduce
from pycoll.mapreduce.memory import resident

VALUE = 200  # bytes of a record's value
Times = dict[tuple[str, bool], list[tuple[float, float]]]


@contextmanager
def timed(times: Times, what: str, encrypted: bool) -> Iterator[None]:
    clock, processor = time.perf_counter(), time.process_time()
    yield
    times[what, encrypted].append((time.perf_counter() - clock, time.process_time() - processor))


def snapshots(times: Times, folder: Path, megabytes: int, rounds: int) -> None:
    model = torch.nn.ParameterList(torch.randn(megabytes * 1_000_000 // 64) for _ in range(16)).requires_grad_(False)
    wanted = [parameter.clone() for parameter in model]
    both = [
        pycoll.Snapshot(model, directory=folder / name, keep=1, encrypt=key) for name, key in (("a", None), ("b", KEY))
    ]
    for step in range(rounds + 1):
        into = times if step else defaultdict(list)  # The first save() makes its buffers.
        for encrypted, snapshot in zip((False, True), both, strict=True):
            with timed(into, "snapshot write", encrypted):
                snapshot.save(step)
                snapshot.wait()
            for parameter in model:
                parameter.zero_()
            with timed(into, "snapshot load", encrypted):
                loaded = snapshot.load()
            assert loaded == step and all(map(torch.equal, model, wanted, strict=True))
    for snapshot in both:
        snapshot.close()


def sorts(times: Times, folder: Path, megabytes: int, rounds: int) -> None:
    count, value = megabytes * 1_000_000 // VALUE, bytes(VALUE)
    for _ in range(rounds):
        for encrypted in (False, True):
            with timed(times, "mapreduce", encrypted):
                result = mapreduce.run(
                    range(count),
                    lambda number: [(number * 7919 % 1000, value)],
                    lambda key, values: sum(map(len, values)),
                    partition="range",
                    memory=resident() + 64_000_000,
                    folder=str(folder),
                    encrypt=encrypted,
                )
            assert result.stats.spilled >= count * VALUE
            assert list(result) == [(key, count // 1000 * VALUE) for key in range(1000)]


def main() -> int:
    parser = parser_with_json(__doc__)
    parser.add_argument("--megabytes", type=int, default=200, help="data size in MB, at least 64")
    parser.add_argument("--rounds", type=int, default=5, help="number of timed rounds")
    parser.add_argument("--cases", type=int, default=2000, help="number of tampered snapshots")
    parser.add_argument("--seed", type=int, default=1, help="random seed")
    parser.add_argument("--folder", help="where to write files (default: a temporary folder)")
    args = parser.parse_args()
    times: Times = defaultdict(list)
    with tempfile.TemporaryDirectory(dir=args.folder) as name:
        found, missed = sweep(Path(name), args.cases, args.seed)
        snapshots(times, Path(name), args.megabytes, args.rounds)
        sorts(times, Path(name), args.megabytes, args.rounds)
    rows = []
    for what in dict.fromkeys(what for what, _ in times):
        for column, by in enumerate(("clock", "processor")):
            plain, encrypted = (statistics.median(each[column] for each in times[what, on]) for on in (False, True))
            rows.append({"what": what, "by": by, "plain": plain, "encrypted": encrypted, "ratio": encrypted / plain})
    print(tabulate(rows, "keys", floatfmt=".2f"))
    print(f"\nfound {sum(found.values())} of {args.cases} alterations: {dict(found)}", *missed, sep="\n")
    save(
        args.json,
        "pycoll-at-rest/1",
        settings=settings_of(args, "folder"),
        results=rows,
        found=dict(found),
        missed=missed,
    )
    return bool(missed)
