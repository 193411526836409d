"""The result file, and its figures as medians of the runs."""

from dataclasses import dataclass
from math import exp, log
from statistics import median
from typing import Any

from .plan import MICROBATCHES, RANKS

SCHEMA = "pycoll-apps/1"
# Stages that get no messages never idle. No backend can avoid the schedule's bubble, so it is added to that bound.
BUBBLE = (MICROBATCHES + RANKS - 1) / MICROBATCHES


@dataclass(frozen=True)
class Cell:
    """The runs of one workload in one setting."""

    workload: str
    runs: list[dict[str, Any]]

    def seconds(self, contestant: str) -> float:
        return median(median(self._rounds(run, contestant)) for run in self.runs)

    def ratios(self, one: str, other: str) -> list[float]:
        """One's time over the other's, for each run. Times of the same round are divided, which cancels drift."""
        pairs = (zip(self._rounds(run, one), self._rounds(run, other), strict=True) for run in self.runs)
        # With logarithms the opposite ratio is the reciprocal, also for an even number of rounds.
        return [exp(median(log(a / b) for a, b in rounds)) for rounds in pairs]

    def ratio(self, one: str, other: str) -> float:
        return median(self.ratios(one, other))

    def peak_mib(self, contestant: str) -> float:
        return median(run["peak_mib"][contestant] for run in self.runs)

    def _rounds(self, run: dict[str, Any], contestant: str) -> list[float]:
        factor = BUBBLE if (self.workload, contestant) == ("pipeline_step", "fake") else 1
        return [factor * seconds for seconds in run["seconds"][contestant]]


def cells_by_setting(results: list[dict[str, Any]]) -> dict[str, list[Cell]]:
    runs: dict[str, dict[str, list[dict[str, Any]]]] = {}
    for result in results:
        runs.setdefault(result["setting"], {}).setdefault(result["workload"], []).append(result)
    return {setting: [Cell(*each) for each in workloads.items()] for setting, workloads in runs.items()}


def start_seconds(cells: list[Cell], call: str, contestant: str) -> float:
    """Of init_process_group or new_group, which every run of every workload times."""
    return median(run[call][contestant] for cell in cells for run in cell.runs)
