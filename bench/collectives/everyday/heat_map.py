"""All ratios in one picture: a row of panels for each setting or layout of hosts, a column for each peer."""

from collections.abc import Sequence
from math import log2, nan
from pathlib import Path
from typing import Any

from .plan import PEERS, SETTINGS
from .results import Comparison, bytes_name

RANGE = 3  # Colours end at 2 to this power, and at its inverse.
CELL_WIDTH, CELL_HEIGHT = 0.52, 0.24  # inches


def draw(comparisons: Sequence[Comparison], subtitle: str, path: Path) -> None:
    """Raises ImportError without matplotlib."""
    from matplotlib.figure import Figure

    settings = list(dict.fromkeys(_row(each) for each in comparisons))
    peers = [peer for peer in PEERS if any(each.peer == peer for each in comparisons)]
    widths = [max(6, *(len(each.columns) for each in comparisons if each.peer == peer)) for peer in peers]
    height = max(len(each.rows()) for each in comparisons) * CELL_HEIGHT + 1.2
    size = max(8, sum(widths) * CELL_WIDTH + 1.2 * len(peers) + 1), len(settings) * height + 0.8
    figure = Figure(figsize=size, layout="constrained")
    grid = figure.add_gridspec(len(settings), len(peers), width_ratios=widths)
    for each in comparisons:
        image = _panel(figure.add_subplot(grid[settings.index(_row(each)), peers.index(each.peer)]), each)
    powers = range(-RANGE, RANGE + 1)
    bar = figure.colorbar(image, ax=figure.axes, shrink=1 / len(settings), extend="both")
    bar.set_ticks(powers, labels=[f"{2**power}" if power >= 0 else f"1/{2**-power}" for power in powers])
    figure.suptitle(f"A peer's time over pycoll's: pycoll is faster where it is blue\n{subtitle}", fontsize=11)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=100)


def _row(comparison: Comparison) -> str:
    """The transports of a layout, such as 2x4-mpi and 2x4-tcp, have different peers and so fit in one row."""
    return comparison.setting.partition("-")[0]


def _panel(axes: Any, comparison: Comparison) -> Any:
    rows, columns = comparison.rows(), comparison.columns
    powers = [[log2(ratio.value) if ratio and ratio.value else nan for ratio in row] for row in rows.values()]
    image = axes.imshow(powers, cmap="RdBu", vmin=-RANGE, vmax=RANGE, aspect="auto")
    for y, row in enumerate(rows.values()):
        for x, ratio in enumerate(row):
            if ratio:
                colour = "white" if abs(powers[y][x]) > 0.6 * RANGE else "black"
                axes.text(x, y, ratio.text, ha="center", va="center", fontsize=8, color=colour)
    labels = []
    for x, (arrays, nbytes) in enumerate(columns):
        first = x == 0 or columns[x - 1][0] != arrays
        labels.append("\n".join([bytes_name(nbytes), *(arrays.split("-") if first else ())]))
        if first and x:
            axes.axvline(x - 0.5, color="white", linewidth=3)
    axes.set_xticks(range(len(columns)), labels, fontsize=8)
    axes.set_yticks(range(len(rows)), list(rows), fontsize=8)
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    means = ", ".join(f"{score.mean:.2f}" for score in comparison.scores())
    title = f"{SETTINGS[comparison.setting].title}\n{PEERS[comparison.peer]}: geometric mean {means}"
    axes.set_title(title, fontsize=9, loc="left")
    return image
