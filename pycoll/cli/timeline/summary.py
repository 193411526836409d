"""Summarizes a timeline: overlap, exposed communication, the slowest rank of each step, and bytes by codec."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

import numpy as np

from ...base.logger import counted, named_ranks
from ...runtime.monitor.timeline import Slice
from ...runtime.monitor.units import duration, size
from ..table import table


class _IntervalUnion:
    """The union of the time intervals of some trace events ("slices", which have a start and a duration)."""

    def __init__(self, slices: Iterable[Slice]) -> None:
        edges = [0.0, 0.0]
        for begin, end in sorted((each["ts"], each["ts"] + each["dur"]) for each in slices):
            if begin > edges[-1]:
                edges += [begin, end]
            edges[-1] = max(edges[-1], end)
        self.spans = np.reshape(edges, (-1, 2))
        # For each edge, this is the time that is covered up to it.
        self._covered_us_before_edge = np.concatenate([[0], np.repeat(np.diff(self.spans).cumsum(), 2)[:-1]])
        self.seconds = float(self._covered_us_before_edge[-1]) / 1e6

    def within(self, spans: Any) -> np.ndarray:
        """Returns how many seconds of each [begin, end] span the union covers."""
        return (
            np.diff(np.interp(np.reshape(spans, (-1, 2)), self.spans.ravel(), self._covered_us_before_edge)).ravel()
            / 1e6
        )


def summarize(trace: dict[str, Any]) -> dict[str, Any]:
    """Returns a trace's totals by rank, step and codec. A step's slowest rank is the one that computes longest."""
    slices: dict[tuple[int, str], list[Slice]] = defaultdict(list)
    for event in trace["traceEvents"]:
        slices[event["pid"], event.get("cat")].append(event)
    ranks = []
    steps: dict[int, dict[int, float]] = defaultdict(dict)
    codecs: dict[str, Counter[str]] = defaultdict(Counter)
    for rank_info in trace["pycoll"]["ranks"]:
        rank = rank_info["rank"]
        compute, communication = _IntervalUnion(slices[rank, "compute"]), _IntervalUnion(slices[rank, "communication"])
        hidden = float(compute.within(communication.spans).sum())
        ranks.append(
            {"codec_seconds": sum(each["dur"] for each in slices[rank, "codec"]) / 1e6}  # for files that lack it
            | rank_info
            | {"compute_seconds": compute.seconds, "communication_seconds": communication.seconds}
            | {"exposed_seconds": communication.seconds - hidden, "overlap": hidden / (communication.seconds or 1)}
        )
        spans = [(step["ts"], step["ts"] + step["dur"]) for step in slices[rank, "step"]]
        for step, seconds in zip(slices[rank, "step"], compute.within(spans).tolist(), strict=True):
            steps[step["args"]["step"]][rank] = seconds
        for args in (event["args"] for event in slices[rank, "communication"] if event["name"] != "recv"):
            codecs[args["codec"]].update(operations=1, bytes=args["bytes"], wire_bytes=args["wire_bytes"])
    return {
        "ranks": ranks,
        "missing_ranks": trace["pycoll"]["missing_ranks"],
        "steps": [_summarize_step(number, seconds) for number, seconds in sorted(steps.items())],
        "codecs": codecs,
    }


def _summarize_step(number: int, seconds: dict[int, float]) -> dict[str, Any]:
    slowest = max(seconds, key=seconds.__getitem__)
    lost = seconds[slowest] - statistics.median_low(seconds.values())
    return {"step": number, "slowest": slowest, "compute_seconds": seconds[slowest], "lost_seconds": lost}


def as_text(summary: dict[str, Any], most_steps: int) -> str:
    slowest = Counter(step["slowest"] for step in summary["steps"])
    names = [
        "rank",
        "host",
        "compute",
        "communication",
        "exposed",
        "overlap",
        "codec",
        "slowest in",
        "clock",
        "dropped",
    ]
    parts = [table(names, (_rank_row(rank, slowest) for rank in summary["ranks"]), "><>>>>>>>>")]
    if summary["missing_ranks"]:
        parts.append(f"no events from {named_ranks(summary['missing_ranks'])}")
    worst = sorted(summary["steps"], key=lambda step: -step["lost_seconds"])[:most_steps]
    steps = [[step["step"], step["slowest"], *_format_durations(step, "compute", "lost")] for step in worst]
    if steps:
        parts.append(table(["step", "slowest rank", "its compute", "more than the median"], sorted(steps), ">>>>"))
    elif not summary["steps"]:
        parts.append("no steps are marked: without a torch optimizer, call pycoll.trace.step() after each")
    codecs = [
        [codec, sums["operations"], size(sums["bytes"]), size(sums["wire_bytes"])]
        for codec, sums in summary["codecs"].items()
    ]
    return "\n\n".join([*parts, table(["codec", "operations of all ranks", "bytes", "wire bytes"], codecs, "<>>>")])


def _format_durations(entry: dict[str, Any], *names: str) -> list[str]:
    return [duration(entry[f"{name}_seconds"] * 1e9) for name in names]


def _rank_row(rank: dict[str, Any], slowest: Counter[int]) -> list[object]:
    uncertainty = rank["clock_uncertainty_us"]
    clock = "not aligned" if uncertainty is None else f"± {duration(uncertainty * 1e3)}" if uncertainty else "exact"
    times = [*_format_durations(rank, "compute", "communication", "exposed"), f"{rank['overlap']:.0%}"]
    times += _format_durations(rank, "codec")
    return [rank["rank"], rank["host"], *times, counted(slowest[rank["rank"]], "step"), clock, rank["dropped_events"]]
