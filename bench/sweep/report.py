"""The sweep's table."""

from collections.abc import Iterable
from typing import Any


def table(rows: Iterable[dict[str, Any]]) -> str:
    """A line for each feature and place. A ratio is the peer's time over pycoll's."""
    by_line: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for row in rows:
        by_line.setdefault((row["feature"], row["place"]), []).append(row)
    lines = []
    for (name, place), its in by_line.items():
        peer = f"bound: {its[0]['peer']}" if its[0].get("is_bound") else its[0]["peer"]
        sizes = f"{', '.join(short(row['size']) for row in its)} {its[0]['unit']}"
        ratios = ", ".join(f"{row['peer_seconds'] / row['seconds']:.2f}" for row in its)
        lines.append([name, place, peer, sizes, ratios])
    headers = ["what", "where", "compared with", "sizes", "speedup"]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headers, ["---"] * len(headers), *lines))


def short(count: int) -> str:
    """With three digits at most."""
    unit, letter = next(each for each in ((10**6, " M"), (10**3, " k"), (1, "")) if count >= each[0])
    return f"{count / unit:.3g}{letter}"
