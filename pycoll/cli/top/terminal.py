"""Draws `pycoll top` in a terminal."""

from collections.abc import Iterable
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Column, Table
from rich.text import Text

from ...base.logger import counted, named_ranks
from ...runtime.monitor.units import duration, size
from .view import View

_TIME_SHARE_COLUMNS = ("compute", "waiting", "wire", "codec")
_COLUMNS = ("rank", "host", "step", "operation", "bandwidth", *_TIME_SHARE_COLUMNS, "waiting for", "at")
# Terminals with fewer characters in a line than _FULL_WIDTH show only _NARROW_COLUMNS.
_NARROW_COLUMNS, _FULL_WIDTH = ("rank", "operation", "bandwidth", "waiting", "waiting for"), 130
_LEFT_ALIGNED = ("host", "operation", "waiting for", "at")
_HEADER_LINES = 7  # lines above the ranks, at most


def show(views: Iterable[View], live: bool) -> None:
    """Prints the views. With `live`, each view replaces the previous one on a terminal."""
    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = 400
    if not live or not console.is_terminal:
        for view in views:
            console.print(_draw(view, console.width, len(view["ranks"])))
        return
    with Live(console=console, auto_refresh=False) as screen:
        for view in views:
            screen.update(_draw(view, console.width, max(console.height - _HEADER_LINES, 1)), refresh=True)
    console.print("the job has ended")


def _draw(view: View, width: int, most_rows: int) -> Group:
    verdict, rows = view["verdict"], view["ranks"]
    culprits = verdict["ranks"] if verdict else []
    names = _COLUMNS if width >= _FULL_WIDTH else _NARROW_COLUMNS
    columns = (
        Column(name, justify="left" if name in _LEFT_ALIGNED else "right", no_wrap=name != "operation")
        for name in names
    )
    table = Table(*columns, box=None, pad_edge=False)
    shown = sorted(rows, key=lambda row: row["rank"] not in culprits)[:most_rows]
    for row in sorted(shown, key=lambda row: row["rank"]):
        cells = _cells(row)
        texts = (Text(str(cells.get(name, "")), no_wrap=True, overflow="ellipsis") for name in names)
        table.add_row(*texts, style="bold red" if row["rank"] in culprits else "")
    head = f"job {view['job']}, {counted(len(rows), 'rank')}, generation {view['generation']}"
    head += "" if view["slowest"] is None else f", slowest: rank {view['slowest']}"
    verdict_line = (
        Text(f"{verdict['kind']}: {verdict['sentence']}", "red") if verdict else Text("no stragglers", "green")
    )
    more = [f"and {len(rows) - len(shown)} more"] if len(rows) > len(shown) else []
    return Group(Text(f"{head}: {view['program']}", "bold", no_wrap=True), verdict_line, table, *more)


def _cells(row: dict[str, Any]) -> dict[str, Any]:
    if "host" not in row and (silence := row.get("silence")):
        state = f"silent for {duration(silence['seconds'] * 1e9)}"
        return {"rank": row["rank"], "host": silence["host"], "operation": state}
    if "host" not in row:
        return {"rank": row["rank"], "operation": row["state"]}
    return {
        **row,
        **{name: f"{share:.0%}" for name, share in row["shares"].items()},
        "operation": f"{row['state']} {row['operation']}",
        "bandwidth": f"{size(row['bytes_per_second'])}/s" + (f", {row['saved']:.0%} saved" if row.get("saved") else ""),
        "waiting for": named_ranks(row["waiting_for"]) if row["waiting_for"] else "",
        "at": row["place"],
    }
