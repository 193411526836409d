"""Draws `pycoll advise --plot`: predicted step time, efficiency and dense algorithms against ranks."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from . import report
from .scaling import Prediction, Training, names_of


def plot(file: Path, training: Training, predictions: Sequence[Prediction]) -> None:
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    figure = Figure((14, 5.6), layout="constrained")
    steps, efficiencies, algorithms = figure.subplots(1, 3, sharex=True)
    ranks = [each.group.ranks for each in predictions]
    for number, name in enumerate(names_of(predictions)):
        at, rows = zip(*((each.group.ranks, row) for each in predictions if (row := each.row(name))), strict=True)
        style = {"color": "black" if number < 2 else f"C{number - 2}", "marker": "osD^v"[number % 5], "markersize": 4}
        style["linestyle"] = "--" if number == 1 or name.endswith(")") else "-"
        steps.plot(at, [training.step(row) for row in rows], label=name, **style)
        efficiencies.plot(at, [100 * training.efficiency(row) for row in rows], **style)
    _plot_algorithms(algorithms, predictions)
    steps.set(yscale="log", title="step time", ylabel="predicted seconds")
    efficiencies.set(ylim=(0, 102), title="efficiency", ylabel="predicted per cent")
    for axes in (steps, algorithms):
        low, high = axes.get_ylim()
        axes.yaxis.set_major_locator(LogLocator(subs="all" if high < 10 * low else (1, 2, 5)))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("")
    ticks = ranks[:: -(-len(ranks) // 8)]
    for axes in (steps, efficiencies, algorithms):
        axes.set_xscale("log", base=2)
        axes.set_xticks(ticks, [str(count) for count in ticks], rotation=60, ha="right", rotation_mode="anchor")
        axes.set_xlabel("ranks")
        axes.grid(alpha=0.3)
    figure.legend(handles=steps.get_lines(), loc="outside lower center", ncols=5, frameon=False)
    group = predictions[-1].group
    link = f"{report.speed_of(group.link.bandwidth * group.per_node)} and {report.duration(group.link.latency)}"
    figure.suptitle(
        f"Predictions for {report.workload_line(training.buckets)}, {report.duration(training.compute)} of compute, "
        f"links of {link}, {group.per_node} rank{'s' * (group.per_node > 1)} per {group.place}"
    )
    figure.savefig(file, dpi=100)


def _plot_algorithms(axes: Any, predictions: Sequence[Prediction]) -> None:
    linked = [each for each in predictions if each.group.ranks > 1]
    chosen = [each.rows[0].seconds for each in linked]
    axes.plot([each.group.ranks for each in linked], chosen, color="0.8", linewidth=7, label="pycoll's choice")
    for name in predictions[-1].algorithms:
        known = [each for each in linked if name in each.algorithms]
        axes.plot([each.group.ranks for each in known], [each.algorithms[name] for each in known], ".-", label=name)
    axes.set(yscale="log", title=f"communication of {report.DENSE}", ylabel="predicted seconds per step")
    axes.legend()
