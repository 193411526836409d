"""Computes a rank's metrics from the totals of its events. docs/reference/tracing.md explains each metric."""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from ... import _core
from .events import ALL_SUMS, PHASES, SPAN_SUMS, bus_factor, codec_time_of
from .group import TracedGroup
from .journal import Journal
from .silences import latest_silences, still_silent


def metrics_of(journal: Journal) -> dict[str, Any]:
    """Returns the metrics that Communicator.metrics describes."""
    sums = journal.sums()
    states = [group.trace.state() for group in journal.groups]
    ends, silences, phases = journal.step_ends, latest_silences(), phases_of(sums)
    training = difference(sums, journal.before_training) if len(ends) > 1 and journal.before_training else sums
    phases["wire"] = journal.rising_wire(phases["wire"])
    silent = {each.rank: each.seconds for each in still_silent(silences)}
    return {
        "rank": journal.rank,
        "generation": journal.generation,
        "steps": journal.steps,
        "step_seconds": (ends[-1] - ends[-2]) / 1e9 if len(ends) > 1 else 0.0,
        "training_seconds": training["elapsed"] / 1e9,
        "communication_share": min(training["time"] / training["elapsed"], 1.0),
        "parallel_efficiency": max(1 - training["exposed"] / training["elapsed"], 0.0),
        "operations": sums["calls"],
        "wire_bytes": sums["wire_bytes"],
        "saved_bytes": sums["saved_bytes"],
        "communication_seconds": sums["time"] / 1e9,
        "exposed_seconds": sums["exposed"] / 1e9,
        "codec_seconds": codec_time_of(sums) / 1e9,
        "phase_seconds": {phase: spent / 1e9 for phase, spent in phases.items()},
        "waited_seconds": {rank: spent / 1e9 for rank, spent in sums["waited_for"]},
        "silent_ranks": len(silent),
        "silent_seconds": silent,
        "silences": sum(each.number for each in silences),
        "queue_length": sum(state["queued"] for state in states),
        "dropped_events": sum(state["dropped"] for state in states),
        "values": _residual_and_server_metrics(journal) | journal.values,
        "collectives": [series for group in journal.groups for series in _collective_metrics(group)],
    }


def difference(later: Mapping[str, Any], earlier: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the increase between two results of Journal.sums()."""
    before = dict(earlier["waited_for"])
    return {
        **{name: max(later[name] - earlier[name], 0) for name in ALL_SUMS},
        "waited_for": [(rank, spent - before.get(rank, 0)) for rank, spent in later["waited_for"]],
    }


def phases_of(sums: Mapping[str, Any]) -> dict[str, int]:
    """Returns the nanoseconds spent in each phase of operations, including codec work in Python.

    "wire" is the time in operations that belongs to no other phase.
    """
    phases = {phase: sums[phase] for phase in PHASES}
    phases["wire"] = max(sums["time"] - sum(phases.values()), 0)
    return phases | {phase: phases[phase] + sums[name] for phase, name in SPAN_SUMS.items()}


def _collective_metrics(group: TracedGroup) -> Iterator[dict[str, Any]]:
    rows, codecs = group.series(), group.trace.state()["codecs"]
    for row in rows[rows["calls"] > 0]:
        collective, nanoseconds = _core.KINDS[row["kind"]], max(int(row["time"]), 1)
        yield {
            "comm": group.id,
            "collective": collective,
            "size": 1 << int(row["size_log2"]) if row["bytes"] else 0,
            "algo": _core.ALGOS[row["algo"]],
            "codec": codecs[row["codec"]] or "none",
            "transport": group.transport,
            **{name: int(row[name]) for name in ("calls", "bytes", "wire_bytes")},
            "seconds": nanoseconds / 1e9,
            "exec_time_microseconds": nanoseconds / 1e3 / int(row["calls"]),
            "bus_bandwidth_gbs": int(row["bytes"]) / nanoseconds * bus_factor(collective, len(group.members)),
        }


def _residual_and_server_metrics(journal: Journal) -> dict[str, float]:
    all_stats = []
    with suppress(RuntimeError, AttributeError):  # The program may be creating or rebuilding one right now.
        all_stats = [system.stats() for system in list(journal.systems)]
    values = {}
    parts = [part for stats in all_stats for kind in ("buckets", "fragments") for part in stats.get(kind, ())]
    if parts:
        values["residual_norm"] = math.hypot(*(part["residual_norm"] for part in parts))
    for server in (stats["server"] for stats in all_stats if "server" in stats):
        pulls = server["staleness"]
        values["staleness"] = sum(ahead * count for ahead, count in pulls.items()) / max(sum(pulls.values()), 1)
        values["server_queue_length"] = server["queue_length"]
    return values
