"""The index of bench/results, from the files' headers and the commands in commands.txt."""

import json

from harness import BENCH

RESULTS = BENCH / "results"


def commands() -> dict[str, str]:
    """Maps each result's name to its command, in Markdown."""
    lines = (RESULTS / "commands.txt").read_text().splitlines()
    return dict(line.split(" | ") for line in lines if not line.startswith("#"))


def table() -> str:
    """Raises ValueError if a file has no command, or a command no file."""
    known = commands()
    files = {str(file.relative_to(RESULTS).with_suffix("")): file for file in RESULTS.rglob("*.json")}
    files = {name: file for name, file in files.items() if not name.endswith("-gpu")}  # These bring their own report.
    if odd := sorted(known.keys() ^ files.keys()):
        raise ValueError(
            f"wanted one line of commands.txt for each result file, but these have only one of both: {odd}"
        )
    rows = ["| file | command | processor | commit |", "| --- " * 4 + "|"]
    for name, file in sorted(files.items()):
        place = json.loads(file.read_text())["environment"]
        processor = place["machine"].replace("(R)", "").replace(" Processor @", ",")
        rows.append(f"| [{name}]({name}.json) | {known[name]} | {processor} | {place['commit'][:7]} |")
    return "\n".join(rows)
