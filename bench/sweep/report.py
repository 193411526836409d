"""The sweep's table."""

from collections.abc import Iterable
from typing import Any

SIZES = "small", "medium", "large"


def table(rows: Iterable[dict[str, Any]]) -> str:
    """A line for each feature and place, with the peer's time over pycoll's at each of up to three sizes."""
    by_line: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for row in rows:
        by_line.setdefault((row["feature"], row["place"]), []).append(row)
    lines = []
    for (name, place), its in by_line.items():
        peer = f"bound: {its[0]['peer']}" if its[0].get("is_bound") else its[0]["peer"]
        sizes = f"{', '.join(short(row['size']) for row in its)} {its[0]['unit']}"
        ratios = [f"{row['peer_seconds'] / row['seconds']:.2f}" for row in its]
        lines.append([name, place, peer, sizes, *ratios, *[""] * (len(SIZES) - len(ratios))])
    headers = ["what", "where", "compared with", "sizes", *SIZES]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headers, ["---"] * len(headers), *lines))


def short(count: int) -> str:
    """With three digits at most."""
    unit, letter = next(each for each in ((10**6, " M"), (10**3, " k"), (1, "")) if count >= each[0])
    return f"{count / unit:.3g}{letter}"
