"""Draws `pycoll bench --plot`: time and bus bandwidth against size."""

from pathlib import Path
from typing import Any

from ...base.logger import counted


def plot(file: Path, environment: dict[str, Any], results: list[dict[str, Any]]) -> None:
    from matplotlib.figure import Figure

    figure = Figure((10, 4), layout="constrained")
    left, right = figure.subplots(1, 2, sharex=True)
    placements = dict.fromkeys(result["placement"] for result in results)
    for placement in placements:
        rows = [result for result in results if result["placement"] == placement]
        sizes = [row["bytes"] for row in rows]
        times = {f"pycoll {environment['pycoll']}": [row["time_us"] for row in rows]}
        if environment["mpi"]:
            times[f"{environment['mpi']}, by mpi4py"] = [row["peer"]["time_us"] for row in rows]
        for name, taken in times.items():
            left.plot(sizes, taken, "o-", label=f"{name}, {placement}" if len(placements) > 1 else name)
            right.plot(sizes, [r["busbw_gbs"] * r["time_us"] / us for r, us in zip(rows, taken, strict=True)], "o-")
    left.set(yscale="log", ylabel="µs per call")
    right.set(ylim=(0, None), ylabel="bus bandwidth, GB/s")
    for axes in (left, right):
        axes.set(xscale="log", xlabel="bytes")
        axes.grid(alpha=0.3)
    left.legend()
    where = f"{counted(environment['ranks'], 'rank')} over {environment['transport']}, {environment['machine']}"
    figure.suptitle(f"{results[0]['collective']} of {results[0]['dtype']}, {where}")
    figure.savefig(file, dpi=110)
