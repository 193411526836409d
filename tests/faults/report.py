"""The table of a run: a line a kind."""

from collections import defaultdict
from collections.abc import Iterable

from .verdict import Verdict


def table(verdicts: Iterable[Verdict]) -> str:
    """How many of each kind, how many of them went wrong, and the slowest notice in seconds."""
    rows: dict[str, list[Verdict]] = defaultdict(list)
    for verdict in verdicts:
        rows[verdict.injection.name].append(verdict)
    lines = [f"{'fault':20} {'count':>5} {'wrong':>5} {'slowest notice':>14}"]
    everything = [verdict for row in rows.values() for verdict in row]
    for name, row in [*rows.items(), ("all", everything)]:
        slowest = max((verdict.seconds for verdict in row if verdict.seconds is not None), default=None)
        notice = "" if slowest is None else f"{slowest:.3f} s"
        lines.append(f"{name:20} {len(row):5} {sum(bool(verdict.kind) for verdict in row):5} {notice:>14}")
    return "\n".join(lines)
