"""The JSON file and the Markdown table, written anew whenever a step has said something."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from harness import BENCH
from harness.document import write

from .figures import Belief, Figure
from .targets import TARGETS

KEPT = BENCH / "results"
STAND_IN = "a stand-in: no speeds"  # in place of a device's name
LISTED_APART = ("figures", "beliefs")


@dataclass
class Outcome:
    """Of a step. state: "running", "done", "skipped", "failed"; why: of the last two."""

    step: str
    state: str = "running"
    why: str = ""
    seconds: float = 0.0
    figures: list[Figure] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)  # and why
    beliefs: list[Belief] = field(default_factory=list)


class Report:
    """path: of both files, without .json and .md."""

    def __init__(self, path: Path, environment: dict[str, Any], settings: dict[str, Any]) -> None:
        if environment["device"] == STAND_IN and KEPT in path.resolve().parents:
            raise ValueError(f"{path}: {KEPT} is for figures of real GPUs, not of a stand-in")
        self.path, self.environment, self.settings = path, environment, settings
        self.outcomes: list[Outcome] = []

    def save(self) -> None:
        write(self.path.with_name(self.path.name + ".json"), self.document())
        unfinished = self.path.with_name(self.path.name + ".md.unfinished")
        unfinished.write_text(self.markdown())
        unfinished.replace(self.path.with_name(self.path.name + ".md"))

    def beliefs(self, *outcomes: str) -> list[Belief]:
        """Those with these outcomes, in that order."""
        judged = [belief for each in self.outcomes for belief in each.beliefs]
        return [belief for outcome in outcomes for belief in judged if belief.outcome == outcome]

    def document(self) -> dict[str, Any]:
        return {
            "schema": "pycoll-gpu/1",
            "false_beliefs": [asdict(each) for each in self.beliefs("false")],
            "environment": self.environment,
            "settings": self.settings,
            "steps": [{k: v for k, v in asdict(each).items() if k not in LISTED_APART} for each in self.outcomes],
            "beliefs": [asdict(belief) for each in self.outcomes for belief in each.beliefs],
            "results": [
                {"step": each.step, **asdict(figure), "reached": self._reached(figure)}
                for each in self.outcomes
                for figure in each.figures
            ],
        }

    def markdown(self) -> str:
        about = "; ".join(f"{name.replace('_', ' ')}: {value}" for name, value in self.environment.items() if value)
        rows = [_row("step", "what", "measured", "beside", "target", "reached"), "| --- " * 6 + "|"]
        for each in self.outcomes:
            rows += [self._of_figure(each.step, figure) for figure in each.figures]
            rows += [_row(each.step, what, f"skipped: {why}") for what, why in each.left_out.items()]
            if each.state != "done":
                rows.append(_row(each.step, "", f"{each.state}{': ' if each.why else ''}{each.why}"))
        measured = {figure.target for each in self.outcomes for figure in each.figures}
        rows += [_row("", t.what, "unmeasured", "", t.words) for name, t in TARGETS.items() if name not in measured]
        parts = [f"# {self.environment['device']}", *self._false_beliefs(), f"{about}.", "\n".join(rows)]
        return "\n\n".join(parts + self._other_beliefs()) + "\n"

    def _false_beliefs(self) -> list[str]:
        false, held, unchecked = map(self.beliefs, ("false", "holds", "not checked"))
        if not false and not held and not unchecked:
            return []
        counts = f"Beliefs about CUDA: **{len(false)} false**, {len(held)} hold, {len(unchecked)} not checked."
        rows = [(each.name, each.says, each.seen) for each in false]
        return [counts, *_table(("false", "the stand-in believes", "seen"), rows)]

    def _other_beliefs(self) -> list[str]:
        properties = [(each.name, each.says, each.seen, f"`{each.setting}`") for each in self.beliefs("property")]
        others = [
            (each.name, each.says, f"{each.outcome}: {each.seen}" if each.seen else each.outcome)
            for each in self.beliefs("not checked", "holds")
        ]
        return [
            *_table(("property", "of this machine", "seen", "on the stand-in"), properties),
            *_table(("belief", "about CUDA", "outcome"), others),
        ]

    def _of_figure(self, step: str, figure: Figure) -> str:
        share = "" if figure.share is None else f"{figure.share:.3g} × {figure.of}"
        reached = {None: "", True: "yes", False: "**no**"}[self._reached(figure)]
        words = TARGETS[figure.target].words if figure.target in TARGETS else ""
        return _row(step, figure.what, f"{_short(figure.value)} {figure.unit}", share, words, reached)

    def _reached(self, figure: Figure) -> bool | None:
        """None: it has no target, or a stand-in's time, which says nothing."""
        if figure.target not in TARGETS or self.environment["device"] == STAND_IN:
            return None
        return TARGETS[figure.target].is_reached(figure)


def _short(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _table(head: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> list[str]:
    """One table, or none if there are no rows."""
    lines = [_row(*cells, width=len(head)) for cells in (head, ("---",) * len(head), *rows)]
    return ["\n".join(lines)] if rows else []


def _row(*cells: str, width: int = 6) -> str:
    padded = [*cells, *[""] * (width - len(cells))]
    return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in padded) + " |"
