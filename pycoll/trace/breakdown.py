"""Where a job's time went, in five lines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from ..logger import counted
from .events import SUMS
from .report import Report
from .units import duration, size


def shares_of(sums: Mapping[str, Any]) -> dict[str, float]:
    """Of the elapsed time: compute, waiting, wire, codec; they add up to 1. Operations count as far as the program has
    waited for them, in the proportions of their phases."""
    exposed = min(sums["exposed"] / max(sums["elapsed"], 1), 1.0)
    waiting, codec = (
        exposed * spent / max(sums["time"], 1) for spent in (sums["meet"], sums["encode"] + sums["decode"])
    )
    return {"compute": 1 - exposed, "waiting": waiting, "wire": max(exposed - waiting - codec, 0), "codec": codec}


def breakdown(reports: Sequence[Report]) -> list[str]:
    """Means over the ranks."""
    mean = {name: sum(report.sums[name] for report in reports) / len(reports) for name in (*SUMS, "elapsed")}
    waited_for = Counter[int]()
    for report in reports:
        waited_for.update(dict(report.sums["waited_for"]))
    all_waits = max(sum(waited_for.values()), 1)
    whom = ", ".join(f"rank {rank} ({spent / all_waits:.0%})" for rank, spent in waited_for.most_common(3))
    hidden, steps = mean["time"] - mean["exposed"], max(report.steps for report in reports)
    notes = {
        "compute": f"hiding {duration(hidden)} of communication" if hidden > mean["elapsed"] / 1000 else "",
        "waiting": f"for {whom}" if whom else "",
        "wire": f"{size(mean['wire_bytes'])} sent a rank in {counted(round(mean['calls']), 'operation')}",
        "codec": "",
    }
    head = f"where the time went: {duration(mean['elapsed'])} on {counted(len(reports), 'rank')}"
    return [
        head + (f", {counted(steps, 'step')}" if steps else ""),
        *(
            f"  {name:<8}{duration(share * mean['elapsed']):>9} {share:>4.0%}  {notes[name]}".rstrip()
            for name, share in shares_of(mean).items()
        ),
    ]
