"""The runs of a result file as times to the dense loss.

A run has a `method`, `rate` and `seed`, the `seconds` of each step, its `losses` as pairs of step and held-out loss,
the median `bytes` of a step, and what pycoll `logged`. A run without losses only measures a peer's pace.
Since 0.6.0 it also has `peak_mib`, and the `cpu_seconds` of each step: those of the script's thread, and of all others.
Runs of one seed that have `in_turns` alternated on the same cores.
"""

from __future__ import annotations

import itertools
import math
import statistics
from dataclasses import dataclass, replace
from typing import Any

SCHEMA = "pycoll-finetune/1"
DENSE, FP16, POWER_SGD, AUTO, ALONE = "gloo", "fp16", "powersgd", "auto", "alone"
VIEWS, WRAPPER = "views", "wrapper"
NAMES = {DENSE: "Gloo", FP16: "Gloo's fp16 hook", AUTO: "`--codec auto`", ALONE: "one machine"}
NAMES |= {VIEWS: "`--codec auto` with bucket views", WRAPPER: '`DistributedOptimizer` with `"auto"`'}
FIRST_STEPS = 2  # They map memory, and DDP rebuilds its buckets. PowerSGD's hook sends dense gradients in them.
Run = dict[str, Any]


def name_of(method: str) -> str:
    return NAMES.get(method) or f"Gloo's PowerSGD hook of rank {method.partition(':')[2]}"


def rate_name(rate: str) -> str:
    return f"{rate[:-4]} {rate[-4].upper()}bit/s"


def pace_of(run: Run) -> float:
    """The seconds of a step. A short run may still be warming up, so its fastest step counts."""
    steady = run["seconds"][FIRST_STEPS:]
    return statistics.median(steady) if run["losses"] or run.get("in_turns") else min(steady)


@dataclass(frozen=True)
class Course:
    """A method's training under one seed. `clock` is the run that timed it, which may have fewer steps."""

    losses: list[tuple[int, float]]
    clock: Run
    dense_loss: float

    @property
    def pace(self) -> float:
        return pace_of(self.clock)

    def seconds_at(self, step: float) -> float:
        timed = self.clock["seconds"][: int(step)]
        return sum(timed) + (step - len(timed)) * self.pace

    @property
    def steps(self) -> float:
        """Until the dense loss, interpolated between evaluations. Infinite if the run never reached it."""
        if self.losses[0][1] <= self.dense_loss:
            return self.losses[0][0]
        for (before, above), (step, loss) in itertools.pairwise(self.losses):
            if loss <= self.dense_loss:
                return before + (step - before) * (above - self.dense_loss) / (above - loss)
        return math.inf

    @property
    def seconds(self) -> float:
        return self.seconds_at(self.steps) if math.isfinite(self.steps) else math.inf


class Results:
    def __init__(self, runs: list[Run]) -> None:
        self.runs = runs

    @property
    def seeds(self) -> list[int]:
        return sorted({run["seed"] for run in self.runs})

    @property
    def rates(self) -> list[str]:
        return list(dict.fromkeys(run["rate"] for run in self.runs if run["method"] == AUTO))

    def find(self, **wanted: Any) -> list[Run]:
        return [run for run in self.runs if wanted.items() <= run.items()]

    def dense_loss(self, seed: int) -> float:
        return next(run["losses"][-1][1] for run in self.find(method=DENSE, seed=seed) if run["losses"])

    def course(self, method: str, rate: str, seed: int) -> Course:
        """pycoll has its own run, whose codec depends on the link.

        A peer's losses do not, so it gets the clock of the run that took turns with pycoll's, or else its fastest.
        """
        if method == AUTO:
            (own,) = self.find(method=AUTO, rate=rate, seed=seed)
            return Course(own["losses"], own, self.dense_loss(seed))
        course, beside = (
            self._at_its_fastest(method, rate, seed),
            self.find(method=method, rate=rate, seed=seed, in_turns=True),
        )
        return replace(course, clock=beside[0]) if beside else course

    def _at_its_fastest(self, peer: str, rate: str, seed: int) -> Course:
        """A busy machine then never favours pycoll."""
        losses = next(run["losses"] for run in self.find(method=peer, seed=seed) if run["losses"])
        runs = [run for run in self.find(method=peer, rate="none" if peer == ALONE else rate) if "in_turns" not in run]
        return Course(losses, min(runs, key=pace_of), self.dense_loss(seed))

    def seconds(self, method: str, rate: str) -> list[float]:
        return [self.course(method, rate, seed).seconds for seed in self.seeds]

    def clocks(self, method: str, rate: str) -> list[Run]:
        return [self.course(method, rate, seed).clock for seed in self.seeds]

    def speedup(self, peer: str, rate: str) -> float:
        return sum(self.seconds(peer, rate)) / sum(self.seconds(AUTO, rate))

    def best_power_sgd(self, rate: str) -> str:
        """The rank that is fastest under the first seed, or has the lowest loss if none reaches the dense one."""

        def cost(method: str) -> tuple[float, float]:
            course = self._at_its_fastest(method, rate, self.seeds[0])
            return course.seconds, course.losses[-1][1]

        return min((run["method"] for run in self.find(rate=rate) if run["method"].startswith(POWER_SGD)), key=cost)

    def methods(self, rate: str) -> list[str]:
        return [DENSE, FP16, self.best_power_sgd(rate), AUTO, ALONE]

    def closest_peer(self, rate: str) -> str:
        """The fastest of the other distributed methods."""
        return min(self.methods(rate)[:3], key=lambda method: sum(self.seconds(method, rate)))

    def table(self) -> str:
        """A row for each rate and method. Where a cell has several figures, they are those of the seeds."""
        lines = ["| link | method | MB a step | seconds a step | steps to the dense loss | seconds to the dense loss |"]
        lines.append("| --- " * 6 + "|")
        for rate in self.rates:
            for method in self.methods(rate):
                courses = [self.course(method, rate, seed) for seed in self.seeds]
                cells = [
                    rate_name(rate),
                    name_of(method),
                    f"{statistics.mean(each.clock['bytes'] for each in courses) / 1e6:.0f}",
                    f"{statistics.mean(each.pace for each in courses):.1f}",
                    ", ".join(_figure(each.steps, each.losses[-1][0]) for each in courses),
                    ", ".join(_figure(each.seconds, each.seconds_at(each.losses[-1][0])) for each in courses),
                ]
                lines.append(f"| {' | '.join(cells)} |")
        return "\n".join(lines)


def _figure(value: float, end_of_run: float) -> str:
    return f"{value:.0f}" if math.isfinite(value) else f"over {end_of_run:.0f}"
