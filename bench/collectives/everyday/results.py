"""The file of a run, and its cells as ratios: a peer's time over pycoll's, so that above 1 pycoll is faster."""

import json
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from collectives.contest.table import size_name, time_name
from pycoll.base.formats import check_version, damaged

from .plan import ARRAYS, CALLS, PEERS, SETTINGS

SCHEMA, VERSION = "pycoll-ordinary", 1


@dataclass(frozen=True)
class Ratio:
    """value: None where there is a `remark`: "cannot" of the peer, or "WRONG" for a result of either."""

    arrays: str
    nbytes: int
    call: str
    value: float | None
    remark: str = ""
    ours_us: float | None = None
    theirs_us: float | None = None

    @property
    def name(self) -> str:
        return f"{self.call}, {bytes_name(self.nbytes)}" if self.nbytes else self.call

    @property
    def text(self) -> str:
        return self.remark or time_name(self.value)


@dataclass(frozen=True)
class Comparison:
    """The cells of a setting beside one peer."""

    setting: str
    peer: str
    ratios: list[Ratio]

    @property
    def title(self) -> str:
        return f"{SETTINGS[self.setting].title}, beside {PEERS[self.peer]}"

    @property
    def columns(self) -> list[tuple[str, int]]:
        """Kinds of arrays with their sizes. The barrier, which has neither, stands in the first."""
        found = {(ratio.arrays, ratio.nbytes) for ratio in self.ratios if ratio.nbytes}
        return sorted(found, key=lambda column: (ARRAYS.index(column[0]), column[1])) or [(self.ratios[0].arrays, 0)]

    def rows(self) -> dict[str, list[Ratio | None]]:
        columns = self.columns
        at = {(r.call, (r.arrays, r.nbytes) if r.nbytes else columns[0]): r for r in self.ratios}
        calls = sorted({ratio.call for ratio in self.ratios}, key=CALLS.index)
        return {call: [at.get((call, column)) for column in columns] for call in calls}

    def scores(self) -> list[Score]:
        """One for each kind of array, so that a peer's slow way with tensors cannot make up for losses with NumPy."""
        scores = []
        for arrays in ARRAYS:
            if values := {r: r.value for r in self.ratios if r.arrays == arrays and r.value is not None}:
                mean, worst = statistics.geometric_mean(values.values()), min(values, key=values.__getitem__)
                target = SETTINGS[self.setting]
                below = sum(value < target.worst for r, value in values.items() if r.call in target.worst_of)
                scores.append(Score(arrays, len(values), mean, worst, below, mean >= target.mean and not below))
        return scores


@dataclass(frozen=True)
class Score:
    """below: cells that miss the target for the worst one."""

    arrays: str
    cells: int
    mean: float
    worst: Ratio
    below: int
    met: bool


def bytes_name(nbytes: int) -> str:
    for unit, name in ((10**6, "MB"), (10**3, "kB")):
        if nbytes and nbytes % unit == 0:
            return f"{nbytes // unit} {name}"
    return size_name(nbytes)


def comparisons_of(results: Sequence[dict[str, Any]]) -> list[Comparison]:
    found: dict[tuple[str, str], dict[tuple[str, int, str], list[Ratio]]] = {}
    for result in results:
        cell, ours = (result["arrays"], result["bytes"], result["call"]), result["pycoll"]
        for peer in PEERS.keys() & result.keys():
            theirs = result[peer]
            if ours["wrong"] or theirs.get("wrong"):
                ratio = Ratio(*cell, None, "WRONG")
            elif "cannot" in theirs:
                ratio = Ratio(*cell, None, "cannot")
            else:
                ratio = Ratio(*cell, theirs["us"] / ours["us"], "", ours["us"], theirs["us"])
            found.setdefault((result["setting"], peer), {}).setdefault(cell, []).append(ratio)
    order = sorted(found, key=lambda key: (list(SETTINGS).index(key[0]), list(PEERS).index(key[1])))
    return [Comparison(*key, [_median(runs) for runs in found[key].values()]) for key in order]


def _median(runs: list[Ratio]) -> Ratio:
    """The lower median of a cell's runs, unless one of them has a remark."""
    ordered = sorted(runs, key=lambda run: run.value or 0)
    return ordered[0] if ordered[0].remark else ordered[(len(runs) - 1) // 2]


def faults_of(document: dict[str, Any]) -> list[str]:
    """A sentence for each launch that failed and each wrong result."""
    wrong = [
        f"{r['setting']}: {name} gave a wrong result in {r['call']} of {r['bytes']} bytes, {r['arrays']}"
        for r in document["results"]
        for name in ("pycoll", *PEERS)
        if r.get(name, {}).get("wrong")
    ]
    return [*document["failures"], *wrong]


def read(path: Path) -> dict[str, Any]:
    """Raises InvalidArgument for a file that is damaged or of a later version, and OSError."""
    try:
        document = json.loads(path.read_text())
        schema, _, version = document["schema"].partition("/")
        number = int(version)
    except ValueError, KeyError, TypeError, AttributeError:
        raise damaged("--show", path, f"it is no JSON with the schema {SCHEMA}/{VERSION}") from None
    if schema != SCHEMA:
        raise damaged("--show", path, f"its schema is {schema}, wanted {SCHEMA}")
    check_version("--show", path, number, VERSION)
    if missing := {"environment", "versions", "skipped", "failures", "results"} - document.keys():
        raise damaged("--show", path, f"it has no {min(missing)!r}")
    try:
        for comparison in comparisons_of(document["results"]):
            comparison.rows()
    except (ValueError, KeyError, TypeError, AttributeError, ZeroDivisionError) as error:
        raise damaged("--show", path, f"a result cannot be read ({error!r})") from None
    return document
