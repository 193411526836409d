"""Prints a table for each setting, and then the targets."""

from statistics import geometric_mean
from typing import Any

from harness.targets import Targets
from tabulate import tabulate

from .plan import CONTESTANTS, FSDP, NEW_TOKENS, RANKS, SETTINGS, WORKLOADS
from .results import Cell, cells_by_setting, start_seconds

RATIOS = (("gloo", "pycoll"), ("pycoll", "barriers"), ("pycoll", "fake"))
START_TARGETS = {"init_process_group": 4, "new_group": 2}  # These are multiples of Gloo's time.


def report(document: dict[str, Any]) -> Targets:
    place, settings = document["environment"], cells_by_setting(document["results"])
    print(f"{place['machine']}, {place['cores']} cores, {place['time']}, commit {str(place['commit'])[:7]}")
    for part in ("versions", "settings"):
        print(", ".join(f"{name} {value}" for name, value in document[part].items()))
    print("Medians of the runs, with their range. A pipeline's bubble is added to its time with nothing sent.")
    for setting, cells in settings.items():
        _print_table(setting, cells)
    print("\n".join(["", *document["skipped"]]))
    targets = Targets()
    for setting, cells in settings.items():
        _check(targets, setting, cells)
    for failure in document["failures"] or ([] if settings else ["nothing was measured"]):
        targets.want(failure, met=False)
    return targets


def _print_table(setting: str, cells: list[Cell]) -> None:
    titles = [
        SETTINGS[setting].title.replace(", ", ",\n"),
        *(f"{title},\nms".replace(" ", "\n") for title in CONTESTANTS.values()),
    ]
    titles += [f"{CONTESTANTS[one]} /\n{CONTESTANTS[other]}" for one, other in RATIOS]
    print("\n" + tabulate(map(_row, cells), [*titles, "peak MiB:\nGloo,\npycoll"], floatfmt=".1f"))
    for cell in cells:
        if cell.workload == "tp_decode":
            rates = (f"{title} {NEW_TOKENS / cell.seconds(name):.1f}" for name, title in CONTESTANTS.items())
            print("tokens a second:", ", ".join(rates))
    for call in START_TARGETS:
        gloo, ours = (1e3 * start_seconds(cells, call, name) for name in ("gloo", "pycoll"))
        print(f"{call}: Gloo {gloo:.1f} ms, pycoll {ours:.1f} ms")
    difference = max(run["difference"] for cell in cells for run in cell.runs)
    print(f"largest relative difference from Gloo's results: {difference:.2g}")


def _row(cell: Cell) -> list[object]:
    return [
        WORKLOADS[cell.workload],
        *(1e3 * cell.seconds(name) for name in CONTESTANTS),
        *(f"{cell.ratio(*two):.2f} ({min(cell.ratios(*two)):.2f}-{max(cell.ratios(*two)):.2f})" for two in RATIOS),
        f"{cell.peak_mib('gloo'):.0f}, {cell.peak_mib('pycoll'):.0f}",
    ]


def _percent(ratio: float) -> float:
    return 100 * (ratio - 1)


def _check(targets: Targets, setting: str, cells: list[Cell]) -> None:
    def check_each(what: str, values: list[float], most: float) -> None:
        """Prints every workload that misses the target, or else the one that comes closest to that."""
        for cell, value in zip(cells, values, strict=True):
            if value > most or value == max(values):
                targets.check(f"{setting}: {what} ({cell.workload})", value, most=most)

    check_each("% more time than Gloo", [_percent(cell.ratio("pycoll", "gloo")) for cell in cells], 0)
    if setting == "shm":
        check_each("% more time than barriers only", [_percent(cell.ratio("pycoll", "barriers")) for cell in cells], 3)
        mean = geometric_mean(cell.ratio("pycoll", "fake") for cell in cells)
        targets.check(f"shm: % more time than nothing sent (geometric mean of {len(cells)})", _percent(mean), most=5)
    for cell in cells:
        if setting == "2x4" and cell.workload in FSDP:
            targets.check(f"2x4: speed relative to Gloo ({cell.workload})", cell.ratio("gloo", "pycoll"), least=1.6)
    if SETTINGS[setting].ranks > RANKS:  # The targets for start-up and memory are set for two ranks.
        return
    for call, most in START_TARGETS.items():
        ratio = start_seconds(cells, call, "pycoll") / start_seconds(cells, call, "gloo")
        targets.check(f"{setting}: {call} over Gloo's", ratio, most=most)
    check_each("peak MiB above Gloo's", [cell.peak_mib("pycoll") - cell.peak_mib("gloo") for cell in cells], 10)
