"""Held-out loss against tokens, bytes and seconds."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import look

COLORS = [look.INK, look.BLUE, look.ORANGE, "#2a9d8f", "#c8553d", "#7b5ea7", look.GREY, "#b5a300"]

#: By a method's label: what it has cost at each evaluation, and its loss there.
Lines = Mapping[str, tuple[Sequence[float], Sequence[float]]]


def draw(title: str, panels: Mapping[str, Lines], path: Path) -> None:
    """panels: by the label of their x axis. All but the first have a logarithmic one."""
    plt = look.pyplot()
    figure, axes = plt.subplots(1, len(panels), figsize=(4.2 * len(panels), 4.6), sharey=True, layout="constrained")
    labels = list(dict.fromkeys(label for lines in panels.values() for label in lines))
    handles: dict[str, Any] = {}
    for number, (axis, (cost, lines)) in enumerate(zip(axes, panels.items(), strict=True)):
        for label, (x, y) in lines.items():
            color = COLORS[labels.index(label) % len(COLORS)]
            (handles[label],) = axis.plot(x, y, color=color, lw=1.7, marker="o", ms=4.5, markevery=[-1])
        axis.set_xlabel(cost)
        if number and any(max(x) > 0 for x, _ in lines.values()):
            axis.set_xscale("log")
    axes[0].set_ylabel("held-out loss, nats a byte")
    figure.suptitle(title, x=0.01, ha="left", fontweight="bold")
    figure.legend([handles[label] for label in labels], labels, loc="outside lower center", ncols=4, frameon=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=130)
    plt.close(figure)
    print(f"plot: {path}")
