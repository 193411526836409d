"""The plots of a fine-tuning's results, and their targets."""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from harness.hosts import bits
from harness.targets import Targets

from .results import AUTO, DENSE, DILOCO, Results, is_alone, is_codec, is_hook, name_of, rate_name

COLOURS = {DENSE: "tab:gray", DILOCO: "tab:red"}


def colour_of(method: str) -> str:
    return COLOURS.get(method) or (
        "tab:purple" if is_alone(method) else "tab:orange" if is_hook(method) else "tab:blue"
    )


def plot(links: Mapping[str, Results], path: Path) -> None:
    """The loss against time, with a panel for each rate and the first seed's runs."""
    from matplotlib.figure import Figure

    columns = min(len(links), 2)
    rows = math.ceil(len(links) / columns)
    figure = Figure((5 * columns, 3.5 * rows), dpi=110, layout="constrained")
    grid = figure.subplots(rows, columns, sharey=True, squeeze=False)
    panels = list(grid.flat)
    if len(panels) > len(links):
        panels.pop().remove()
    for axes, (rate, results) in zip(panels, links.items(), strict=True):
        seed = results.seeds[0]
        axes.axhline(results.dense_loss(seed), color="black", linewidth=0.8, linestyle=":", label="uncompressed loss")
        ends = []
        for method in results.contenders(rate):
            course, colour = results.course(method, rate, seed), colour_of(method)
            is_reached = math.isfinite(course.seconds)
            label = name_of(method).strip("`") + (f": {course.seconds:,.0f} s" if is_reached else ": not reached")
            curve = [(step * course.pace, loss) for step, loss in course.losses]
            width = 2.4 if is_codec(method) else 1.2
            axes.plot(*zip(*curve, strict=True), color=colour, linewidth=width, label=label)
            ends.append(curve[-1][0])
            if is_reached:
                axes.plot(course.seconds, course.dense_loss, "o", color=colour, markeredgecolor="white", zorder=3)
        # The slowest curve would otherwise squeeze the others into a corner.
        last = min(max(ends), 1.5 * sorted(ends)[-2])
        axes.set(title=f"Two hosts at {rate_name(rate)}", xlabel="seconds of training", xlim=(0, 1.03 * last))
        axes.legend(fontsize=9, loc="upper center", bbox_to_anchor=(0.5, -0.22), ncols=2, frameon=False)
        axes.grid(alpha=0.3)
    for axes in grid[:, 0]:
        axes.set_ylabel("held-out loss")
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path)


def plot_gains(batches: Mapping[int, Results], break_evens: Mapping[int, float], path: Path) -> None:
    """The gain of pycoll's options against the link's rate. Both mappings are by a host's tokens in a step."""
    from matplotlib.figure import Figure

    figure = Figure((8.5, 3.8), dpi=110, layout="constrained")
    axes = figure.subplots()
    for (tokens, results), colour in zip(batches.items(), ("tab:blue", "tab:orange"), strict=True):
        for method in filter(is_codec, results.methods):
            points = [(bits(rate), results.gain(method, rate)) for rate in results.rates]
            label = f"{tokens:,} tokens per host, {name_of(method).strip('`')}"
            axes.plot(*zip(*points, strict=True), "o-" if method == AUTO else "s--", color=colour, label=label)
        label = f"{tokens:,} tokens per host, break-even in time to the loss"
        axes.axhline(break_evens[tokens], color=colour, linestyle=":", label=label)
    axes.axhspan(0, 1, color="0.92", label="fewer tokens than one machine")
    axes.set(xscale="log", ylim=(0, 2.1), xlabel="rate of each host's link", ylabel="tokens per second ÷ one machine's")
    axes.set_title("What a second machine gains on distilgpt2")
    rates = sorted({rate for results in batches.values() for rate in results.rates}, key=bits)
    axes.set_xticks(list(map(bits, rates)), list(map(rate_name, rates)))
    axes.minorticks_off()
    axes.legend(fontsize=8, loc="lower right")
    axes.grid(alpha=0.3)
    figure.savefig(path)


def judge(results: Results) -> NoReturn:
    targets = Targets()
    for rate in results.rates:
        alone, *peers, own = results.contenders(rate)
        for other in peers + [alone] * (bits(rate) >= 100e6):
            speedup = results.seconds(other, rate) / results.seconds(own, rate)
            targets.check(f"{rate_name(rate)}, speedup of {name_of(own)} over {name_of(other)}", speedup, least=1)
    targets.exit()
