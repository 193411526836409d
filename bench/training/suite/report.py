"""Summarizes the training suite, and checks its targets."""

import math
from collections.abc import Callable
from statistics import mean
from typing import Any

from harness.hosts import bits
from harness.targets import Targets

from .runs import (
    ALONE,
    AUTO_CODECS,
    DENSE,
    ERROR_RESET,
    LOCAL_SGD,
    LONGER,
    LOW_RANK,
    ONE_BIT,
    ROTATED,
    SHORTER,
    SHORTER_SHARE,
    TORCH_POWERSGD,
    TWO_BITS,
)
from .tasks import ORDINARY_TASKS, RANKS, TASKS, reference_of

DEFAULT, SHORT_ROUNDS = "sparseloco", "sparseloco sync_every=5"
LOW_RANK_METHODS = (DENSE, SHORTER, LOW_RANK, TORCH_POWERSGD)
SCALING_METHODS = (*AUTO_CODECS[1:], LOW_RANK)
STRESS_METHODS = (DENSE, SHORTER, *AUTO_CODECS)
METHODS = (*STRESS_METHODS, ALONE, TWO_BITS, ROTATED, ONE_BIT, LOCAL_SGD, ERROR_RESET, DEFAULT, SHORT_ROUNDS)


class Report:
    """Compares each run with the dense run of its task and seed, and averages over seeds."""

    def __init__(self, runs: list[dict[str, Any]]) -> None:
        dense = {(run["task"], run["seed"]): run for run in runs if run["method"] == DENSE}
        self._pairs: dict[str, dict[str, list[tuple[Any, Any]]]] = {}
        for run in runs:
            if reference := dense.get((reference_of(run["task"]), run["seed"])):
                self._pairs.setdefault(run["task"], {}).setdefault(run["method"], []).append((run, reference))

    def methods_of(self, task: str) -> list[str]:
        return list(self._pairs.get(task, ()))

    def loss(self, task: str, method: str) -> float:
        """Per cent above the dense loss."""
        return mean(100 * (run["loss"] / dense["loss"] - 1) for run, dense in self._pairs[task][method])

    def accuracy(self, task: str, method: str) -> float:
        """Points above the dense accuracy."""
        return mean(run["accuracy"] - dense["accuracy"] for run, dense in self._pairs[task][method])

    def ratio(self, task: str, method: str) -> float:
        """How many times fewer bytes than dense training, with headers, acknowledgements and heartbeats."""
        return mean(dense["bytes"] / run["bytes"] for run, dense in self._pairs[task][method])

    def extra_steps(self, task: str, method: str) -> float | None:
        """How many per cent more steps the method takes than a dense run that ends at the same loss.

        The dense loss is taken for a power of the number of steps, through the full and the shorter run. The result
        is None if the shorter run is missing, or did not end higher.
        """
        reference = reference_of(task)
        if (
            method not in self._pairs[task]
            or SHORTER not in self._pairs[reference]
            or self.loss(reference, SHORTER) <= 0
        ):
            return None
        exponent = math.log1p(self.loss(task, method) / 100) / math.log1p(self.loss(reference, SHORTER) / 100)
        return 100 * (SHORTER_SHARE**-exponent - 1)

    def gain_over_two_bits(self, task: str, method: str) -> float:
        """The seconds that the bytes of "elias:2" alone would take on the method's link, over the method's seconds."""
        sent = mean(run["bytes"] for run, _ in self._pairs[task][AUTO_CODECS[-1]])
        seconds = mean(run["seconds"] for run, _ in self._pairs[task][method])
        return float(8 * sent / bits(method.partition(" rate=")[2]) / seconds)

    def table(self) -> str:
        return self._table(self._methods(), self._cell)

    def table_of_steps(self) -> str:
        """The extra steps of each method."""

        def cell(task: str, method: str) -> str:
            extra = self.extra_steps(task, method)
            return "" if extra is None else f"{extra:+.0f} %"

        return self._table([method for method in self._methods() if method not in (DENSE, SHORTER)], cell)

    def _methods(self) -> list[str]:
        return list(dict.fromkeys(method for pairs in self._pairs.values() for method in pairs))

    def _table(self, methods: list[str], cell: Callable[[str, str], str]) -> str:
        rows = [["task", *methods], ["---"] * (1 + len(methods))]
        rows += [[task, *(cell(task, method) for method in methods)] for task in TASKS if task in self._pairs]
        return "\n".join(f"| {' | '.join(row)} |" for row in rows)

    def _losses(self, method: str) -> dict[str, float]:
        """On the ordinary tasks that it ran on."""
        return {task: self.loss(task, method) for task in ORDINARY_TASKS if method in self._pairs.get(task, ())}

    def check(self, targets: Targets) -> None:
        self._check_codecs_of_auto(targets)
        self._check_low_rank(targets)
        self._check_ranks(targets)
        self._check_slow_links(targets)
        self._check_averaging(targets, ROTATED, ratio=15, average=1.5, worst=3, points=1)
        self._check_averaging(targets, ONE_BIT, ratio=28, average=2, worst=4, points=1.5)
        for task in ORDINARY_TASKS:
            methods = self._pairs.get(task, {})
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

    def _check_codecs_of_auto(self, targets: Targets) -> None:
        strongest = AUTO_CODECS[-1]
        losses = self._losses(strongest)
        for task, loss in losses.items():
            targets.check(f"{task}, {strongest}: % above the dense loss", loss, most=2)
        if len(losses) == len(ORDINARY_TASKS):
            targets.check(f"{strongest}: mean % above the dense loss", mean(losses.values()), most=0.8)
        for method in AUTO_CODECS:
            if all(method in self._pairs.get(task, ()) for task in ("outliers", "autoencoder")):
                added = self.loss("outliers", method) - self.loss("autoencoder", method)
                targets.check(f"{method}: points that outliers add to the excess loss", added, most=3)

    def _check_low_rank(self, targets: Targets) -> None:
        for task in (task for task, methods in self._pairs.items() if LOW_RANK in methods):
            what, loss = f"{task}, {LOW_RANK}", self.loss(task, LOW_RANK)
            if task in ("distilgpt2-all", "minilm"):
                targets.check(f"{what}: times fewer bytes", self.ratio(task, LOW_RANK), least=50)
                if (extra := self.extra_steps(task, LOW_RANK)) is not None:
                    targets.check(f"{what}: % more steps", extra, most=10)
            if task == "width-256":
                targets.check(f"{what}: % above the dense loss", loss, most=2)
            if TORCH_POWERSGD in self._pairs[task]:
                lead = self.loss(task, TORCH_POWERSGD) - loss
                targets.check(f"{what}: lead over torch's PowerSGD, in % of the dense loss", lead, least=0)

    def _check_ranks(self, targets: Targets) -> None:
        few, many = (f"transformer/{ranks}" for ranks in (RANKS[0], RANKS[-1]))
        for method in SCALING_METHODS:
            if all(method in self._pairs.get(task, ()) for task in (few, many)):
                added = self.loss(many, method) - self.loss(few, method)
                targets.check(f"{method}: points that {RANKS[-1]} ranks add to the transformer's loss", added, most=1.5)

    def _check_slow_links(self, targets: Targets) -> None:
        for task, methods in self._pairs.items():
            for method in (each for each in methods if each.startswith(LONGER)):
                targets.check(f"{task}, {method}: % above the dense loss", self.loss(task, method), most=0)
                if " rate=" in method and AUTO_CODECS[-1] in methods:
                    gain = self.gain_over_two_bits(task, method)
                    targets.check(f"{task}, {method}: times as fast as two bits could be", gain, least=1)

    def _check_averaging(
        self, targets: Targets, method: str, *, ratio: float, average: float, worst: float, points: float
    ) -> None:
        losses = self._losses(method)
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
            return f"{loss:.3f} ({accuracy:.1f} %)" if classifies else f"{loss:#.4g}"
        text = f"{self.loss(task, method):+.1f} %" + (f" ({self.accuracy(task, method):+.1f})" if classifies else "")
        has_no_ratio = method in (ALONE, SHORTER) or task != reference_of(task)  # The dense run had other ranks.
        return text if has_no_ratio else f"{text}, {self.ratio(task, method):.0f}×"
