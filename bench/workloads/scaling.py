"""The table of the results of many_hosts.py."""

from typing import Any

NAMES = {
    "gloo": "Gloo",
    "gloo-powersgd": "PowerSGD hook, rank 4",
    "ddp=auto": "`--codec auto`",
    "auto": '`codec="auto"`',
}


def table(document: dict[str, Any]) -> str:
    """The seconds of a step, for each network and method. The bound is that of "auto"."""
    methods = [method for method in NAMES if method in document["settings"]["methods"]]
    rows = {(row["network"], row["method"]): row for row in document["results"]}
    headings = ["hosts", "ranks", "latency, ms", *(NAMES[method] for method in methods), "bound"]
    lines = [headings, ["---"] * len(headings)]
    for network in document["settings"]["networks"]:
        layout, _, delay = [*network.split(":"), "0"][:3]
        hosts, each = [*layout.split("x"), "1"][:2]
        cells = [f"{row['step']:.2f}" if (row := rows.get((network, method))) else "not run" for method in methods]
        cells.append(f"{rows[network, 'auto']['bound']:.2f}")
        lines.append([hosts, str(int(hosts) * int(each)), delay.removesuffix("ms"), *cells])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
