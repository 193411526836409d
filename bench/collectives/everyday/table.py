"""Ratios and targets as text."""

from collections.abc import Sequence

from tabulate import tabulate

from collectives.contest.table import time_name

from .plan import PEERS, SETTINGS
from .results import Comparison, Ratio, bytes_name


def ratio_table(comparison: Comparison, *, times: bool = False) -> str:
    """times: the two times in place of their ratio."""

    def text(ratio: Ratio | None) -> str:
        if ratio and times and not ratio.remark:
            return f"{time_name(ratio.theirs_us)}/{time_name(ratio.ours_us)}"
        return ratio.text if ratio else ""

    headers = ["", *(f"{arrays}-{bytes_name(nbytes)}".replace("-", "\n") for arrays, nbytes in comparison.columns)]
    rows = [[call, *map(text, ratios)] for call, ratios in comparison.rows().items()]
    table = tabulate(rows, headers, disable_numparse=True, colalign=["left", *["right"] * len(comparison.columns)])
    return f"{comparison.title}: its time over pycoll's{', in µs' if times else ''}\n{table}"


def target_table(comparisons: Sequence[Comparison]) -> str:
    rows = []
    for comparison in comparisons:
        target = SETTINGS[comparison.setting]
        for score in comparison.scores():
            where = [comparison.setting, PEERS[comparison.peer], score.arrays]
            mean = [f"{score.mean:.2f}", f"{target.mean:.2f}"]
            worst = [f"{score.worst.text} ({score.worst.name})", f"{target.worst:.2f}"]
            rows.append([*where, *mean, *worst, f"{score.below} of {score.cells}", "met" if score.met else "MISSED"])
    headers = ["setting", "peer", "arrays", "geometric\nmean", "target", "worst cell", "target", "cells\nbelow", ""]
    return tabulate(rows, headers, disable_numparse=True)
