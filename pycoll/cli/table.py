"""The one way in which commands print tables: a line of names, then rows, without rules."""

from collections.abc import Iterable, Sequence


def table(names: Sequence[str], rows: Iterable[Sequence[object]], align: str) -> str:
    """align: "<" or ">" for each column. A cell may have several lines."""
    from tabulate import tabulate  # not for those who start ranks

    cells = list(rows)
    sides = ["left" if side == "<" else "right" for side in align] if cells else None
    return tabulate(cells, names, "plain", disable_numparse=True, colalign=sides)
