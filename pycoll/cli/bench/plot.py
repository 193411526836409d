"""The picture of `pycoll bench --plot`: time and bus bandwidth against size."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...logger import counted


def plot(file: Path, environment: dict[str, Any], results: list[dict[str, Any]]) -> None:
    from matplotlib.figure import Figure

    figure = Figure((10, 4), layout="constrained")
    left, right = figure.subplots(1, 2, sharex=True)
    sizes = [result["bytes"] for result in results]
    times = {f"pycoll {environment['pycoll']}": [result["time_us"] for result in results]}
    if environment["mpi"]:
        times[f"{environment['mpi']}, by mpi4py"] = [result["peer"]["time_us"] for result in results]
    for name, taken in times.items():
        left.plot(sizes, taken, "o-", label=name)
        right.plot(sizes, [r["busbw_gbs"] * r["time_us"] / us for r, us in zip(results, taken, strict=True)], "o-")
    left.set(yscale="log", ylabel="µs per call")
    right.set(ylim=(0, None), ylabel="bus bandwidth, GB/s")
    for axes in (left, right):
        axes.set(xscale="log", xlabel="bytes")
        axes.grid(alpha=0.3)
    left.legend()
    where = f"{counted(environment['ranks'], 'rank')} over {environment['transport']}, {environment['machine']}"
    figure.suptitle(f"{results[0]['collective']} of {results[0]['dtype']}, {where}")
    figure.savefig(file, dpi=110)
