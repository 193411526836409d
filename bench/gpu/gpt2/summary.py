"""The figures that follow from the runs. Each run is a dictionary: its "part", "method" and "link", and its result."""

import itertools
import statistics
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from ..figures import Figure
from .methods import AUTO, DENSE, LOW_RANK, ONE_BUCKET, POWERSGD, POWERSGD_DENSE_STEPS, SILENT, SPARSELOCO

Runs = Sequence[dict[str, Any]]
Times = dict[str, float]  # the seconds of each peer that has reached the loss
ROUND = 8  # SparseLoCo's steps between two synchronizations
MOST_DIFFERENCE = 1e-5  # between replicas. A step of AdamW moves a weight by about the learning rate, 6e-4.
COST_TARGETS = {"elias:2": "step", SPARSELOCO: "step", LOW_RANK: "lowrank"}
LINK_TARGETS = {"10gbit": "10 Gbit/s", "1gbit": "1 Gbit/s"}


def why_wrong(run: dict[str, Any]) -> str:
    """Why the run's times do not count, or an empty string."""
    if "failed" in run:
        return run["failed"]
    (_, first), *_, (_, last) = run["curve"]
    if not last < first:
        return f"its held-out loss went from {first:.3f} to {last:.3f}"
    if run["method"] != SILENT and not run["replicas_differ_by"] <= MOST_DIFFERENCE:
        return f"its replicas differ by {run['replicas_differ_by']:.3g}"
    return ""


def figures(runs: Runs, part: str, same_rank: int) -> Iterator[Figure]:
    right = [run for run in runs if run["part"] == part and not why_wrong(run)]
    if part == "cost":
        yield from _costs(right, same_rank)
    elif part == "loss":
        yield from _times_to_loss(right)
    else:
        yield from _graph_breaks(right)


def dense_run(runs: Runs) -> dict[str, Any] | None:
    """The run whose last held-out loss the others must reach."""
    return next((run for run in runs if (run["part"], run["method"]) == ("loss", DENSE) and not why_wrong(run)), None)


def steps_to(goal: float, curve: Sequence[Sequence[float]]) -> float | None:
    """The step at which the curve first falls to the goal, interpolated between evaluations."""
    for (before, higher), (after, lower) in itertools.pairwise(curve):
        if lower <= goal:
            return before + (after - before) * (higher - goal) / (higher - lower)
    return None


def _costs(runs: Runs, same_rank: int) -> Iterator[Figure]:
    steps = {run["method"]: 1e3 * float(np.median(np.reshape(run["seconds"], (-1, ROUND))[1:].mean(1))) for run in runs}
    if SILENT not in steps:
        return
    silent = steps.pop(SILENT)
    yield Figure("a step of DDP that sends nothing", silent, "ms")
    for method, step in steps.items():
        yield Figure(f"what {method} adds to a step", step - silent, "ms", target=COST_TARGETS.get(method, ""))
    peers = [step for method, step in steps.items() if method.removesuffix(ONE_BUCKET) == f"{POWERSGD}{same_rank}"]
    if peers and LOW_RANK in steps:
        theirs, ours = min(peers) - silent, max(steps[LOW_RANK] - silent, 1e-3)
        what = f"what torch's PowerSGD adds at best, at the same rank of {same_rank}"
        yield Figure(what, theirs, "ms", theirs / ours, f"what {LOW_RANK} adds", "powersgd")


def _times_to_loss(runs: Runs) -> Iterator[Figure]:
    if not (dense := dense_run(runs)):
        return
    last_step, goal = dense["curve"][-1]
    yield Figure(f"the dense held-out loss after {last_step} steps", goal, "nats")
    peers: dict[str, list[dict[str, Any]]] = {}  # Runs that differ only in their buckets have one curve.
    for run in runs:
        if run["method"] != AUTO:
            peers.setdefault(run["method"].removesuffix(ONE_BUCKET), []).append(run)
    for link, dense_step in dense["step_seconds"].items():
        times, steady_times = {}, {}
        for method, alike in peers.items():
            curve = max((run["curve"] for run in alike), key=lambda curve: curve[-1][0])
            step = min(run["step_seconds"][link] for run in alike)
            start = POWERSGD_DENSE_STEPS * (dense_step - step) if method.startswith(POWERSGD) else 0
            if (steps := steps_to(goal, curve)) is None:
                yield Figure(f"{link}, {method}: {_not_reached(curve)}", start + curve[-1][0] * step, "s")
                continue
            times[method], steady_times[method] = start + steps * step, steps * step
            what = f"{link}, {method}: estimated from {steps:.0f} steps of {1e3 * step:.0f} ms"
            yield Figure(what, times[method], "s")
        for run in runs:
            if (run["method"], run["link"]) == (AUTO, link):
                yield from _auto(run, goal, times, steady_times)


def _auto(run: dict[str, Any], goal: float, times: Times, steady_times: Times) -> Iterator[Figure]:
    name, seconds, target = f"{run['link']}, {AUTO}", run["seconds"], LINK_TARGETS.get(run["link"], "")
    if (steps := steps_to(goal, run["curve"])) is None:
        yield Figure(f"{name}: {_not_reached(run['curve'])}", sum(seconds), "s", target=target)
        return
    taken = float(np.interp(steps, range(len(seconds) + 1), np.cumsum([0, *seconds])))
    yield _beside_best(f"{name}: measured in {steps:.0f} steps", taken, times, target)
    step = statistics.mean(seconds[len(seconds) // 2 :])
    what = f"{name}, without anyone's start-up: estimated from {steps:.0f} steps of {1e3 * step:.0f} ms"
    yield _beside_best(what, steps * step, steady_times)


def _beside_best(what: str, seconds: float, times: Times, target: str = "") -> Figure:
    best = min(times, key=times.__getitem__)
    return Figure(what, seconds, "s", times[best] / seconds, f"the speed of {best}, the best of {len(times)}", target)


def _not_reached(curve: Sequence[Sequence[float]]) -> str:
    return f"not reached, with a loss of {curve[-1][1]:.3f} after {curve[-1][0]} steps"


def _graph_breaks(runs: Runs) -> Iterator[Figure]:
    breaks = {run["method"]: run["graph_breaks"] for run in runs}
    for run in runs:
        yield Figure(f"graph breaks with {run['method']}, in {run['graphs']} graphs", run["graph_breaks"], "breaks")
    if breaks.keys() == {DENSE, AUTO}:
        yield Figure(f"graph breaks that {AUTO} adds", breaks[AUTO] - breaks[DENSE], "breaks", target="graph breaks")
