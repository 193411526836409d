"""The plot of a fine-tuning's results, and their targets."""

from __future__ import annotations

import math
from pathlib import Path
from typing import NoReturn

from harness.targets import Targets

from .results import AUTO, DENSE, Results, name_of, rate_name

COLOURS = ("tab:gray", "tab:orange", "tab:green", "tab:blue", "tab:purple")


def plot(results: Results, path: Path) -> None:
    """A panel for each rate, with the first seed's runs."""
    from matplotlib.figure import Figure

    seed = results.seeds[0]
    figure = Figure((5 * len(results.rates), 3.8), dpi=110, layout="constrained")
    panels = figure.subplots(1, len(results.rates), sharey=True, squeeze=False)[0]
    for axes, rate in zip(panels, results.rates, strict=True):
        axes.axhline(results.dense_loss(seed), color="black", linewidth=0.8, linestyle=":", label="the dense loss")
        for method, colour in zip(results.methods(rate), COLOURS, strict=True):
            course = results.course(method, rate, seed)
            is_reached = math.isfinite(course.seconds)
            label = name_of(method).strip("`") + (f": {course.seconds:.0f} s" if is_reached else ": not reached")
            curve = [(course.seconds_at(step), loss) for step, loss in course.losses]
            axes.plot(*zip(*curve, strict=True), color=colour, linewidth=2.4 if method == AUTO else 1.2, label=label)
            if is_reached:
                axes.plot(course.seconds, course.dense_loss, "o", color=colour, markeredgecolor="white", zorder=3)
        axes.set(title=f"Two hosts at {rate_name(rate)}", xlabel="seconds of training", xlim=(0, None))
        axes.legend(fontsize=8)
        axes.grid(alpha=0.3)
    panels[0].set_ylabel("held-out loss")
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path)


def judge(results: Results) -> NoReturn:
    targets = Targets()
    for rate in results.rates:
        for peer, least in {results.closest_peer(rate): 1, DENSE: 5 if rate == "100mbit" else 1}.items():
            targets.check(f"{rate_name(rate)}, speedup over {name_of(peer)}", results.speedup(peer, rate), least=least)
    targets.exit()
