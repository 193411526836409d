"""Tables, targets and pictures of whatever runs there are."""

import statistics
from collections.abc import Sequence
from pathlib import Path

import look
import numpy as np
from gpt import plots
from harness.targets import Targets
from tabulate import tabulate

from .plan import DENSE, GLOO, LR, RECIPE
from .runs import Result

TOLERANCE = 0.02
LEVELS = (4, 8, 30, 100, 300, 1000)  # times fewer bytes
LABELS = {DENSE: "pycoll, dense", RECIPE: "pycoll, SparseLoCo", "topk:0.01": "pycoll, top-k 1 % of gradients"}
LABELS |= dict(zip(GLOO, ("DDP on Gloo", "with its bf16 hook", "with its PowerSGD hook"), strict=True))


class Report:
    def __init__(self, results: Sequence[Result]) -> None:
        self.results = results

    def find(self, method: str, ranks: int = 4, link: str = "unlimited") -> list[Result]:
        """At the chosen learning rate, by seed."""
        key = method, ranks, link, LR
        found = [each for each in self.results if (each["method"], each["ranks"], each["link"], each["lr"]) == key]
        return sorted(found, key=lambda each: each["seed"])

    def dense_for(self, result: Result) -> Result | None:
        return next((each for each in self.find(DENSE, result["ranks"]) if each["seed"] == result["seed"]), None)

    def price(self, result: Result) -> float | None:
        """By what share the final loss is above that of dense training with the same seed."""
        dense = self.dense_for(result)
        return result["loss"][-1] / dense["loss"][-1] - 1 if dense and not result["stop"] else None

    def fewer(self, result: Result, meter: str = "") -> float | None:
        """How many times fewer bytes than dense training: by pycoll's count, or else by the hosts'."""
        dense, meter = self.find(DENSE, result["ranks"]), meter or ("sent" if result["sent"][-1] else "carried")
        return _each_token(dense[0], meter) / _each_token(result, meter) if dense else None

    def table(self) -> str:
        rows = [
            [
                *(each[key] for key in ("ranks", "link", "method", "lr", "seed")),
                f"{each['loss'][-1]:.4f}" + (f" at step {each['stop']}" if each["stop"] else ""),
                _shown(self.price(each), "+.1%"),
                _shown(self.fewer(each) if each["sent"][-1] else None, ".1f"),
                _shown(self.fewer(each, "carried"), ".1f"),
                f"{each['seconds'][-1]:.1f}",
            ]
            for each in self.results
        ]
        titles = ["ranks", "link", "method", "lr", "seed", "loss", "above", "fewer bytes", "on the wire", "seconds"]
        return tabulate(sorted(rows), titles, disable_numparse=True)

    def points(self) -> list[tuple[float, float, Result]]:
        """Times fewer bytes and the price, of each method of pycoll's with AdamW on four ranks, with the first seed."""
        names = dict.fromkeys(each["method"] for each in self.results if each["sent"][-1])
        firsts = [each for name in names for each in self.find(name)[:1] if "muon" not in name]
        found = [(self.fewer(each), self.price(each), each) for each in firsts]
        return [(fewer, price, each) for fewer, price, each in found if fewer and price is not None]

    def frontier(self) -> list[tuple[int, float, float, Result]]:
        """For each level, the point of the least loss that sends at least so many times fewer bytes."""
        enough = {level: [point for point in self.points() if point[0] >= level] for level in LEVELS}
        return [(level, *min(points, key=lambda point: point[1])) for level, points in enough.items() if points]

    def frontier_table(self) -> str:
        rows = [
            [level, each["method"], f"{fewer:.0f}", f"{each['loss'][-1]:.4f}", f"{price:+.1%}"]
            for level, fewer, price, each in self.frontier()
        ]
        return tabulate(rows, ["at least", "best method", "fewer bytes", "loss", "above"], disable_numparse=True)

    def on_slow_links(self, method: str) -> tuple[list[float], list[float]] | None:
        """Seconds and losses. A run that was stopped lends its pace to the losses of the same on unlimited links."""
        slow, whole = self.find(method, link="slow")[:1], self.find(method)[:1]
        if slow and not slow[0]["stop"]:
            return slow[0]["seconds"], slow[0]["loss"]
        if slow and whole:
            return [_each_token(slow[0], "seconds") * tokens for tokens in whole[0]["tokens"]], whole[0]["loss"]
        return None

    def check(self, targets: Targets) -> None:
        dense, recipe = self.find(DENSE), [each for each in self.find(RECIPE) if self.dense_for(each)]
        if recipe:
            fewer = min(self.fewer(each, "carried") or 0 for each in recipe)
            targets.check("SparseLoCo: times fewer bytes on the wire", fewer, least=100)
            worst = max(self.price(each) or 0 for each in recipe)
            targets.check(f"SparseLoCo: % above the dense loss, worst of {len(recipe)} seeds", 100 * worst, most=2)
        if dense and (slow := self.on_slow_links(RECIPE)):
            goal = dense[0]["loss"][-1] * (1 + TOLERANCE)
            ours, free = seconds_to(goal, *slow), seconds_to(goal, dense[0]["seconds"], dense[0]["loss"])
            targets.check(
                f"slow links: {ours:.1f} s over dense's {free:.1f} s on unlimited ones", ours / free, most=1.3
            )
            for method in GLOO:
                if curve := self.on_slow_links(method):
                    theirs = seconds_to(goal, *curve)
                    said = f"{theirs:.0f} s" if theirs < np.inf else f"not within its {curve[0][-1]:.0f} s"
                    targets.want(f"slow links: sooner than {method}, at its pace {said}", ours < theirs)
        if (codecs := self.find("fsdp-codecs")) and (halves := self.find("fsdp-bf16")):
            fewer = _each_token(halves[0], "carried") / _each_token(codecs[0], "carried")
            targets.check("FSDP2 with codecs: times fewer bytes on the wire than its bf16 policy", fewer, least=2)
        if codecs and len(dense) > 1:
            mean, losses = statistics.mean(each["loss"][-1] for each in codecs), [each["loss"][-1] for each in dense]
            said = f"mean loss {mean:.4f} of {len(codecs)} seeds; dense's are {min(losses):.4f} to {max(losses):.4f}"
            targets.want(f"FSDP2 with codecs: {said}", mean <= max(losses))

    def draw(self, title: str, folder: Path) -> None:
        for ranks in sorted({each["ranks"] for each in self.results}):
            shown = {label: found[0] for method, label in LABELS.items() if (found := self.find(method, ranks))}
            costs = {"million tokens": ("tokens", 1e6), "MB sent by a host": ("carried", 1e6)}
            panels = {
                name: {label: ([n / unit for n in each[key]], each["loss"]) for label, each in shown.items()}
                for name, (key, unit) in costs.items()
            }
            slow = {label: curve for method, label in LABELS.items() if (curve := self.on_slow_links(method))}
            if ranks == 4 and slow:
                panels["seconds on links of 10 Mbit/s and 50 ms"] = slow
            else:
                panels["seconds on unlimited links"] = {label: (c["seconds"], c["loss"]) for label, c in shown.items()}
            if shown:
                plots.draw(f"{title}, {ranks} hosts", panels, folder / f"language-model-{ranks}.png")
        if self.frontier():
            self._draw_frontier(title, folder / "language-model-frontier.png")

    def _draw_frontier(self, title: str, path: Path) -> None:
        plt = look.pyplot()
        figure, axis = plt.subplots(figsize=(8.4, 4.8), layout="constrained")
        axis.axhspan(-100 * TOLERANCE, 100 * TOLERANCE, color="#e6eaee", label="within 2 % of dense AdamW")
        best = {each["method"]: (fewer, 100 * price) for _, fewer, price, each in self.frontier()}
        axis.plot(*zip(*best.values(), strict=True), "o-", color=look.BLUE, label="SparseLoCo at its best")
        for fewer, price, each in self.points():
            if each["method"] == RECIPE:
                axis.plot(fewer, 100 * price, "*", ms=14, color=look.ORANGE, label="with its defaults")
            elif not each["method"].startswith(RECIPE):
                axis.plot(fewer, 100 * price, "o", color=look.GREY)
                name = each["method"].split()[0]
                axis.annotate(name, (fewer, 100 * price), xytext=(5, 5), textcoords="offset points")
        axis.set(xscale="log", xlabel="times fewer bytes than dense float32", ylabel="held-out loss above dense, %")
        axis.set_xticks([1, *LEVELS], [str(level) for level in (1, *LEVELS)])
        axis.set_title(f"{title}, 4 hosts", loc="left", fontweight="bold")
        axis.legend(frameon=False, loc="upper left")
        figure.savefig(path, dpi=130)
        plt.close(figure)
        print(f"plot: {path}")


def seconds_to(goal: float, seconds: Sequence[float], losses: Sequence[float]) -> float:
    """When the loss first falls to the goal, between two evaluations by a straight line; infinity if never."""
    for i, loss in enumerate(losses):
        if loss <= goal:
            return float(np.interp(goal, [loss, losses[i - 1]], [seconds[i], seconds[i - 1]])) if i else seconds[0]
    return np.inf


def _each_token(result: Result, key: str) -> float:
    return result[key][-1] / result["tokens"][-1]


def _shown(value: float | None, form: str) -> str:
    return "" if value is None else format(value, form)
