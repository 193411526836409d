"""Summarizes how a job's time divides into compute, waiting, transfer and codec time."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from ...base.logger import counted
from .events import ALL_SUMS, codec_time_of
from .report import Report
from .units import duration, size


def shares_of(sums: Mapping[str, Any]) -> dict[str, float]:
    """Returns the fractions of elapsed time spent on "compute", "waiting", "wire" and "codec". They add up to 1.

    "waiting" is the time until peers arrive, and "wire" the rest of the communication. These two count only while the
    program was blocked, and split that time in proportion to the operations' phases. All CPU time of codecs counts,
    since background work may use the program's own CPU core.

    sums: a result of Journal.sums().
    """
    elapsed = max(sums["elapsed"], 1)
    codec = min(codec_time_of(sums) / elapsed, 1.0)
    exposed = min(max(sums["exposed"] - _exposed_codec_time(sums), 0) / elapsed, 1 - codec)
    rest = sums["time"] - max(sums["encode"] + sums["decode"], sums["codec_time"])
    waiting = exposed * min(sums["meet"] / max(rest, 1), 1.0)
    return {"compute": max(1 - exposed - codec, 0), "waiting": waiting, "wire": exposed - waiting, "codec": codec}


def _exposed_codec_time(sums: Mapping[str, Any]) -> float:
    """Estimates the nanoseconds of codec work in the C++ core during which the program was blocked on an operation."""
    return sums["codec_time"] * min(sums["exposed"] / max(sums["time"], 1), 1.0)


def breakdown(reports: Sequence[Report]) -> list[str]:
    """Returns the lines that say where the time went, as means over the ranks."""
    mean = {name: sum(report.sums[name] for report in reports) / len(reports) for name in ALL_SUMS}
    waited_for = Counter[int]()
    for report in reports:
        waited_for.update(dict(report.sums["waited_for"]))
    all_waits = max(sum(waited_for.values()), 1)
    awaited_ranks = ", ".join(f"rank {rank} ({spent / all_waits:.0%})" for rank, spent in waited_for.most_common(3))
    background, noticeable = mean["codec_time"] - _exposed_codec_time(mean), mean["elapsed"] / 1000
    hidden, steps = mean["time"] - mean["exposed"] - background, max(report.steps for report in reports)
    notes = {
        "compute": f"hiding {duration(hidden)} of communication" if hidden > noticeable else "",
        "waiting": f"for {awaited_ranks}" if awaited_ranks else "",
        "wire": f"{size(mean['wire_bytes'])} sent per rank in {counted(round(mean['calls']), 'operation')}",
        "codec": f"{duration(background)} of it in the background" if background > noticeable else "",
    }
    head = f"where the time went: {duration(mean['elapsed'])} on {counted(len(reports), 'rank')}"
    return [
        head + (f", {counted(steps, 'step')}" if steps else ""),
        *(
            f"  {name:<8}{duration(share * mean['elapsed']):>9} {share:>4.0%}  {notes[name]}".rstrip()
            for name, share in shares_of(mean).items()
        ),
    ]
