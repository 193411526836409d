"""The layouts of a benchmark's table: pycoll's own, that of nccl-tests, and that of the OSU Micro-Benchmarks.

All ranks construct the table object, and rank 0 prints it. Its rows() takes the results of one size, with the
out-of-place result first.
"""

import itertools
import os
import statistics
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np

from .harness import Bench
from .nccl_tests import TYPE_NAMES

Result = dict[str, Any]


class _Column(NamedTuple):
    name: str
    unit: str
    width: int
    cell: Callable[[Result], Any]  # None is shown as a dash


class PycollTable:
    """The default table, with one row for each size and placement. Options may add columns, but remove none."""

    def __init__(self, bench: Bench) -> None:
        arguments, has_data = bench.arguments, bench.collective.has_data
        relative = (
            [_Column("relerr", "", 8, lambda r: _format_error(r["relative_error"], 1))] if arguments.codec else []
        )
        self._columns = [
            _Column("size", "B", 11, lambda r: r["bytes"]),
            _Column("count", "elements", 10, lambda r: r["count"]),
            _Column("type", "", 8, lambda r: r["dtype"] if has_data else None),
            _Column("redop", "", 5, lambda r: r["op"]),
            _Column("time", "us", 10, lambda r: _format_time(r["time_us"])),
            *relative,
            _Column("algbw", "GB/s", 8, lambda r: f"{r['algbw_gbs']:.2f}"),
            _Column("busbw", "GB/s", 8, lambda r: f"{r['busbw_gbs']:.2f}"),
            _Column("#wrong", "", 7, lambda r: r["wrong"]),
            _Column("p50", "us", 10, lambda r: _format_time(r["p50_us"])),
            _Column("p99", "us", 10, lambda r: _format_time(r["p99_us"])),
            _Column("wire", "B", 10, lambda r: r["wire_bytes"]),
            _Column("error", "", 8, lambda r: _format_error(r["max_error"], 0)),
        ]
        if bench.peer is not None:
            self._columns.append(_Column("mpi4py", "us", 10, lambda r: _format_time(r["peer"]["time_us"])))
            self._columns.append(_Column("ratio", "x", 6, lambda r: f"{r['peer']['ratio']:.2f}"))
        if len(bench.placements) > 1:
            self._columns.append(_Column("placement", "", 12, lambda r: r["placement"]))

    def head(self) -> list[str]:
        names, units = [column.name for column in self._columns], [column.unit for column in self._columns]
        return ["#" + self._format_line(words)[1:] for words in (names, units)]

    def rows(self, results: list[Result]) -> list[str]:
        return [self._format_line(column.cell(result) for column in self._columns) for result in results]

    def _format_line(self, cells: Iterable[Any]) -> str:
        pairs = zip(cells, self._columns, strict=True)
        return " ".join(f"{'-' if cell is None else cell:>{column.width}}" for cell, column in pairs)


class NcclTestsTable:
    """The table of nccl-tests. Scripts parse it, so it has the same words and widths, and no further columns."""

    def __init__(self, bench: Bench) -> None:
        self._bench = bench
        self._pid_and_device_by_rank = bench.comm.allgather_object(
            (os.getpid(), bench.memory.gpu or 0, bench.memory.gpu_name or "CPU")
        )

    def head(self) -> list[str]:
        ranks = [
            f"#  Rank {rank:2} Group  0 Pid {pid:6} on {host:>10} device {device:2} [0x00] {name}"
            for rank, (host, (pid, device, name)) in enumerate(
                zip(self._bench.comm.hosts, self._pid_and_device_by_rank, strict=True)
            )
        ]
        return [
            self._parameters_line(),
            "#",
            "# Using devices",
            *ranks,
            "#",
            f"#{'out-of-place':>74}{'in-place':>31}{'':10}",
            "#       size         count      type   redop    root" + 2 * "     time   algbw   busbw #wrong",
            "#        (B)    (elements)                          " + 2 * "     (us)  (GB/s)  (GB/s)       ",
        ]

    def rows(self, results: list[Result]) -> list[str]:
        bench, first = self._bench, results[0]
        # nccl-tests prints the count that NCCL is called with, which is that of one rank's chunk.
        count = first["count"] // bench.comm.size if bench.collective.per_rank else first["count"]
        dtype = TYPE_NAMES.get(first["dtype"], first["dtype"])
        root = -1 if bench.arguments.root is None else bench.arguments.root
        line = f"{first['bytes']:12}  {count:12}  {dtype:>8}  {first['op'] or 'none':>6}  {root:6}"
        # Where there is no call in place, nccl-tests still prints figures, and marks them as unchecked.
        for result in [*results, first | {"wrong": None}][:2]:
            wrong = "N/A" if result["wrong"] is None else result["wrong"]
            line += (
                f"  {_format_time(result['time_us']):>7}  {result['algbw_gbs']:6.2f}  "
                f"{result['busbw_gbs']:6.2f}  {wrong:>5}"
            )
        return [line]

    def _parameters_line(self) -> str:
        a, sizes = self._bench.arguments, self._bench.arguments.sizes
        factor = sizes[1] // max(sizes[0], 1) if len(sizes) > 1 else a.stepfactor or 2
        is_geometric = all(size * factor == following for size, following in itertools.pairwise(sizes))
        step = f" step: {a.stepbytes}(bytes)" if a.stepbytes else f" step: {factor}(factor)" if is_geometric else ""
        return (
            f"# nThread 1 nGpus {int(a.device == 'cuda')} minBytes {min(sizes)} maxBytes {max(sizes)}{step} "
            f"warmup iters: {a.warmup} iters: {a.iterations} agg iters: 1 validation: {int(not a.no_check)} graph: 0"
        )


class OsuTable:
    """The table of the OSU benchmarks: size, latency or bandwidth, and validation, followed by mpi4py's figure."""

    def __init__(self, bench: Bench) -> None:
        self._is_latency, self._has_peer = bench.collective.name == "latency", bench.peer is not None

    def head(self) -> list[str]:
        name, unit = ("Latency", "(us)") if self._is_latency else ("Bandwidth", "(MB/s)")
        return [self._format_line("# Size", f"{name} {unit}", "Validation", *[f"mpi4py {unit}"] * self._has_peer)]

    def rows(self, results: list[Result]) -> list[str]:
        (result,) = results
        both = [result, result["peer"]] if self._has_peer else [result]
        figures = [f"{r['time_us'] if self._is_latency else result['bytes'] / r['time_us']:.2f}" for r in both]
        verdict = "-" if result["wrong"] is None else "Fail" if any(r["wrong"] for r in both) else "Pass"
        return [self._format_line(str(result["bytes"]), figures[0], verdict, *figures[1:])]

    @staticmethod
    def _format_line(size: str, *cells: str) -> str:
        return f"{size:<10}" + "".join(f"{cell:>18}" for cell in cells)


TABLES: dict[str, type[PycollTable | NcclTestsTable | OsuTable]] = {
    "pycoll": PycollTable,
    "nccl-tests": NcclTestsTable,
    "osu": OsuTable,
}


def summary(results: list[Result]) -> list[str]:
    """Returns nccl-tests' closing lines: the number of wrong values, and the mean bus bandwidth of all results."""
    wrong = sum(result["wrong"] or 0 for result in results)
    mean = statistics.fmean(result["busbw_gbs"] for result in results)
    average = np.format_float_positional(mean, 6, fractional=False, trim="0")  # Parsers expect no exponent.
    lines = [f"# Out of bounds values : {wrong} {'FAILED' if wrong else 'OK'}", f"# Avg bus bandwidth    : {average} "]
    if errors := [result["relative_error"] for result in results if result["relative_error"] is not None]:
        lines.append(f"# Max relative error   : {_format_error(max(errors), 1)}")
    return [*lines, "#"]


def _format_time(us: float) -> str:
    return f"{us:.2f}" if us < 100 else f"{us:.1f}" if us < 10000 else f"{us:.0f}"


def _format_error(error: float | None, decimals: int) -> str | None:
    return None if error is None else f"{error:.{decimals}e}" if error else "0"
