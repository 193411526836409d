"""Formats the tables of all commands: a header line, then rows, without borders."""

from collections.abc import Iterable, Sequence


def table(names: Sequence[str], rows: Iterable[Sequence[object]], align: str) -> str:
    """Returns the rows as a plain-text table. `align` has "<" or ">" for each column. Cells may have several lines."""
    from tabulate import tabulate  # Commands that only start ranks do without this import.

    cells = list(rows)
    sides = ["left" if side == "<" else "right" for side in align] if cells else None
    return tabulate(cells, names, "plain", disable_numparse=True, colalign=sides)
