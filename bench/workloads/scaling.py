"""The table and the plot of what more hosts gain and lose, from the results of many_hosts.py and the training suite."""

from pathlib import Path
from typing import Any

from training.suite.report import Report

#: Each method has its name and its colour.
METHODS = {
    "gloo": ("Gloo", "tab:gray"),
    "gloo-powersgd": ("torch's PowerSGD hook, rank 4", "tab:orange"),
    "ddp=auto": ("pycoll, `--codec auto`", "tab:blue"),
}
DELAYS = {"": "near", "20ms": "40 ms round trip"}
RANKS = 2, 8, 32


def table(document: dict[str, Any]) -> str:
    """Has the seconds of a step, and for pycoll their ratio to the bound."""
    names = {method: name for method, (name, _) in METHODS.items()} | {"auto": '`DistributedOptimizer`, `"auto"`'}
    rows = {(row["network"], row["method"]): row for row in document["results"]}
    lines = [f"| hosts | delay, one way | {' | '.join(names.values())} |", "| --- " * (2 + len(names)) + "|"]
    for network in document["settings"]["networks"]:
        layout, _, delay = [*network.split(":"), ""][:3]
        cells = [layout.replace("x", ", each with ") + " ranks" * ("x" in layout), delay.replace("ms", " ms") or "none"]
        for method in names:
            step, bound = (rows[network, method][key] for key in ("step", "bound"))
            cells.append(f"{step:.2f}" if method.startswith("gloo") else f"{step:.2f} ({step / bound:.2f})")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def plot(document: dict[str, Any], losses: Report, path: Path) -> None:
    """Shows the share of a step that is computation against the hosts, and the codecs' loss against the ranks."""
    from matplotlib.figure import Figure

    figure = Figure((10, 4.4), dpi=110, layout="constrained")
    steps, loss = figure.subplots(1, 2, width_ratios=(3, 2))
    compute, rate = document["settings"]["compute"], document["settings"]["networks"][0].split(":")[1]
    found = {(row["network"], row["method"]): row["step"] for row in document["results"]}
    hosts = 2, 4, 8, 16
    for (delay, where), style in zip(DELAYS.items(), ("o-", "s--"), strict=True):
        for method, (name, colour) in METHODS.items():
            shares = [100 * compute / found[f"{count}:{rate}:{delay}".rstrip(":"), method] for count in hosts]
            steps.plot(hosts, shares, style, color=colour, label=f"{name.replace('`', '')}, {where}")
    steps.set(xscale="log", ylim=(0, 100), xlabel="hosts", ylabel="computation, % of a step")
    steps.set_title(
        f"DDP at {rate.replace('mbit', ' Mbit/s')}; the layers sleep for {compute} s in place of computing", size=10
    )
    steps.set_xticks(hosts, map(str, hosts))
    for codec, colour in (("elias:2", "tab:blue"), ("lowrank:0.5", "tab:green")):
        for task, style in (("transformer", "o-"), ("diffusion", "^:")):
            above = [losses.loss(f"{task}/{ranks}", f"dense codec={codec}") for ranks in RANKS]
            loss.plot(RANKS, above, style, color=colour, label=f"{codec}, {task}")
    loss.set(xscale="log", ylim=(0, 6), xlabel="ranks, one on each host", ylabel="held-out loss, % above uncompressed")
    loss.set_title("Two small models, means of two seeds", size=10)
    loss.set_xticks(RANKS, map(str, RANKS))
    for axes in (steps, loss):
        axes.minorticks_off()
        axes.grid(alpha=0.3)
        axes.legend(fontsize=8, loc="upper center", bbox_to_anchor=(0.5, -0.17), ncols=2, frameon=False)
    figure.savefig(path)
