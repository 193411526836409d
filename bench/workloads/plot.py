"""Each workload's speed relative to Gloo, in a panel for each setting."""

from itertools import groupby
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from .plan import RANKS, SETTINGS, WORKLOADS
from .results import Cell, cells_by_setting

INK, GREY, BLUE, PALE, ORANGE = "#22303c", "#8a97a3", "#1f6fb4", "#dce8f3", "#f28e2b"


def draw(document: dict[str, Any], path: Path) -> None:
    settings = cells_by_setting(document["results"])
    # Settings that have the same workloads share a row of panels.
    rows = [list(row) for _, row in groupby(settings, lambda setting: SETTINGS[setting].workloads)]
    measured = [{cell.workload for setting in row for cell in settings[setting]} for row in rows]
    heights, columns = list(map(len, measured)), max(map(len, rows))
    size = max(8, 2 + 3 * columns), 1.2 + 0.7 * len(rows) + 0.42 * sum(heights)
    figure = Figure(figsize=size, layout="constrained")
    figure.get_layout_engine().set(w_pad=0.1, h_pad=0.08)
    grid = figure.subplots(len(rows), columns, sharey="row", squeeze=False, height_ratios=heights)
    # On a slow link the bounds are far away, and an axis that reached them would make all bars look the same.
    limit = 1.25 * max(1, *(cell.ratio("gloo", "pycoll") for cells in settings.values() for cell in cells))
    for panels, row, workloads in zip(grid, rows, measured, strict=True):
        names = [name for name in WORKLOADS if name in workloads]
        for axes, setting in zip(panels, row, strict=False):
            handles = _panel(axes, settings[setting], [names.index(cell.workload) for cell in settings[setting]], limit)
            axes.set_title(SETTINGS[setting].title, loc="left", fontsize=11, color=INK)
        for axes in panels[len(row) :]:
            axes.set_visible(False)
        panels[0].set_yticks(range(len(names)), [WORKLOADS[name] for name in names], fontsize=11)
        panels[0].invert_yaxis()
    figure.suptitle("Whole workloads: speed relative to Gloo", x=0.01, ha="left", weight="bold", size=14, color=INK)
    place, runs = document["environment"], max(result["run"] for result in document["results"])
    note = f"{RANKS} ranks unless stated, on {place['cores']} cores, {place['machine']}"
    note += f", torch {document['versions']['torch']}"
    note += f"; medians of {runs} runs" if runs > 1 else "; one run"
    style = {"ncols": 4, "frameon": False, "markerscale": 0.6, "title_fontsize": 9}
    figure.legend(handles=handles, loc="outside lower center", title=note, **style)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=150)


def _panel(axes: Axes, cells: list[Cell], rows: list[int], limit: float) -> list[Any]:
    """Returns what the legend shows."""
    ours, barriers, fake = ([cell.ratio("gloo", name) for cell in cells] for name in ("pycoll", "barriers", "fake"))
    handles = [
        axes.barh(rows, ours, 0.66, color=BLUE, zorder=2, label="pycoll"),
        axes.axvline(1, color=INK, linewidth=1.2, linestyle="--", zorder=3, label="Gloo"),
        axes.scatter(barriers, rows, 300, ORANGE, marker="|", linewidths=2, zorder=4, label="bound: barriers only"),
        axes.barh(rows, fake, 0.66, color=PALE, label="bound: nothing sent"),
    ]
    for row, speed, bound in zip(rows, ours, fake, strict=True):
        axes.text(0.02 * limit, row, f"{speed:.2f}×", va="center", color="white", weight="bold")
        if bound > limit:
            axes.text(0.99 * limit, row, f"{bound:.1f}× →", va="center", ha="right", color=INK, size=8, zorder=5)
    axes.set_xlim(0, limit)
    axes.xaxis.set_major_formatter("{x:g}×")
    axes.tick_params(left=False, color=GREY, labelcolor=INK)
    axes.spines[["left", "top", "right"]].set_visible(False)
    axes.spines["bottom"].set_color(GREY)
    return handles
