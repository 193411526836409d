"""What a second machine gains, and where the time of a step goes."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from typing import Any

from .results import ALONE, Run, name_of, rate_name

HEADINGS = "link", "method", "gain", "step", "script's thread", "other threads", "idle", "MB sent", "peak MiB"


def table(rows: Iterable[tuple[str, list[Run], list[Run]]]) -> str:
    """rows: a rate, the runs of one method, and those of one machine to compare them with.

    The gain is tokens a second over one machine's. Times are rank 0's seconds, and medians of the runs' second
    halves, by which "auto" has chosen its codec.
    """
    lines = [HEADINGS, ["---"] * len(HEADINGS)]
    for rate, runs, alone in rows:
        method, step = runs[0]["method"], _step_seconds(runs)
        gain = (1 if method == ALONE else 2) * _step_seconds(alone) / step
        own, others, idle, peak = _usage(runs, step)
        sent = f"{statistics.median(run['bytes'] for run in runs) / 1e6:.0f}"
        lines.append([rate_name(rate), name_of(method), f"{gain:.2f}", f"{step:.2f}", own, others, idle, sent, peak])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _second_half(steps: list[Any]) -> list[Any]:
    return steps[len(steps) // 2 :]


def _step_seconds(runs: list[Run]) -> float:
    return statistics.median(seconds for run in runs for seconds in _second_half(run["seconds"]))


def _usage(runs: list[Run], step: float) -> list[str]:
    """The cells are empty for the runs of an earlier release."""
    if not all("cpu_seconds" in run for run in runs):
        return [""] * 4
    steps = (each for run in runs for each in _second_half(run["cpu_seconds"]))
    own, others = map(statistics.median, zip(*steps, strict=True))
    peak = statistics.median(run["peak_mib"] for run in runs)
    return [f"{own:.2f}", f"{others:.2f}", f"{max(step - own - others, 0):.2f}", f"{peak:,.0f}"]
