"""Summarizes the training suite, and checks its targets."""

from __future__ import annotations

from statistics import mean
from typing import Any

from harness.targets import Targets

from .runs import ALONE, DENSE, ERROR_RESET, LOCAL_SGD, ONE_BIT, ROTATED, TWO_BITS
from .tasks import TASKS

DEFAULT, SHORT_ROUNDS = "sparseloco", "sparseloco sync_every=5"
METHODS = (DENSE, ALONE, TWO_BITS, ROTATED, ONE_BIT, LOCAL_SGD, ERROR_RESET, DEFAULT, SHORT_ROUNDS)


class Report:
    """Compares each run with the dense run of its task and seed, and averages over seeds."""

    def __init__(self, runs: list[dict[str, Any]]) -> None:
        dense = {(run["task"], run["seed"]): run for run in runs if run["method"] == DENSE}
        self._pairs: dict[str, dict[str, list[tuple[Any, Any]]]] = {}
        for run in runs:
            if reference := dense.get((run["task"], run["seed"])):
                self._pairs.setdefault(run["task"], {}).setdefault(run["method"], []).append((run, reference))

    def loss(self, task: str, method: str) -> float:
        """Per cent above the dense loss."""
        return mean(100 * (run["loss"] / dense["loss"] - 1) for run, dense in self._pairs[task][method])

    def accuracy(self, task: str, method: str) -> float:
        """Points above the dense accuracy."""
        return mean(run["accuracy"] - dense["accuracy"] for run, dense in self._pairs[task][method])

    def ratio(self, task: str, method: str) -> float:
        """How many times fewer bytes than dense training, with headers, acknowledgements and heartbeats."""
        return mean(dense["bytes"] / run["bytes"] for run, dense in self._pairs[task][method])

    def table(self) -> str:
        methods = list(dict.fromkeys(method for pairs in self._pairs.values() for method in pairs))
        rows = [["task", *methods], ["---"] * (1 + len(methods))]
        rows += [[task, *(self._cell(task, method) for method in methods)] for task in TASKS if task in self._pairs]
        return "\n".join(f"| {' | '.join(row)} |" for row in rows)

    def check(self, targets: Targets) -> None:
        self._check_averaging(targets, ROTATED, ratio=15, average=1.5, worst=3, points=1)
        self._check_averaging(targets, ONE_BIT, ratio=28, average=2, worst=4, points=1.5)
        for task, methods in self._pairs.items():
            for baseline in ALONE, LOCAL_SGD:
                if DEFAULT in methods and baseline in methods:
                    lead = self.loss(task, baseline) - self.loss(task, DEFAULT)
                    targets.check(f"{task}, defaults: lead over {baseline}, in % of the dense loss", lead, least=0)
            if ERROR_RESET in methods and TASKS[task].iid:
                what = f"{task}, {ERROR_RESET}"
                targets.check(f"{what}: times fewer bytes", self.ratio(task, ERROR_RESET), least=50)
                if TASKS[task].classifies:
                    targets.check(f"{what}: points below dense", -self.accuracy(task, ERROR_RESET), most=1)
                else:
                    most = 2 if TASKS[task].ranks == 2 else 3
                    targets.check(f"{what}: % above the dense loss", self.loss(task, ERROR_RESET), most=most)
            if SHORT_ROUNDS in methods:
                what, tolerance = f"{task}, {SHORT_ROUNDS}", 1 if TASKS[task].iid else 2
                targets.check(f"{what}: times fewer bytes", self.ratio(task, SHORT_ROUNDS), least=100)
                if TASKS[task].classifies:
                    targets.check(f"{what}: points below dense", -self.accuracy(task, SHORT_ROUNDS), most=tolerance)
                else:
                    targets.check(f"{what}: % above the dense loss", self.loss(task, SHORT_ROUNDS), most=2 * tolerance)

    def _check_averaging(
        self, targets: Targets, method: str, *, ratio: float, average: float, worst: float, points: float
    ) -> None:
        losses = {task: self.loss(task, method) for task, methods in self._pairs.items() if method in methods}
        for task, loss in losses.items():
            targets.check(f"{task}, {method}: times fewer bytes", self.ratio(task, method), least=ratio)
            if TASKS[task].classifies and loss > worst:
                targets.check(f"{task}, {method}: points below dense", -self.accuracy(task, method), most=points)
            else:
                targets.check(f"{task}, {method}: % above the dense loss", loss, most=worst)
        if losses:
            targets.check(f"{method}: mean % above the dense loss", mean(losses.values()), most=average)

    def _cell(self, task: str, method: str) -> str:
        if method not in self._pairs[task]:
            return ""
        classifies = TASKS[task].classifies
        if method == DENSE:
            loss, accuracy = (mean(run[key] for run, _ in self._pairs[task][DENSE]) for key in ("loss", "accuracy"))
            return f"{loss:.3f} ({accuracy:.1f} %)" if classifies else f"{loss:.3f}"
        text = f"{self.loss(task, method):+.1f} %" + (f" ({self.accuracy(task, method):+.1f})" if classifies else "")
        return text if method == ALONE else f"{text}, {self.ratio(task, method):.0f}×"
