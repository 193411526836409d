"""The files that benchmarks write with --json: small enough to be kept in bench/results, and a line a result."""

import argparse
import json
from pathlib import Path
from typing import Any

from . import machine

DIGITS = 6  # that count, of each number


def save(path: Path | None, schema: str, environment: dict[str, Any] | None = None, **parts: Any) -> None:
    """Writes a result file if --json has named one. It always names the processor and the commit."""
    if path:
        write(path, {"schema": schema, "environment": machine.summary() | (environment or {}), **parts})


def settings_of(arguments: argparse.Namespace, *omitted: str) -> dict[str, Any]:
    """The options of a run, as its result file records them."""
    return {name: value for name, value in vars(arguments).items() if name not in ("json", *omitted)}


def load(path: Path, schema: str) -> dict[str, Any]:
    """Raises ValueError for a file of another kind, and OSError."""
    document = json.loads(path.read_text())
    found = document.get("schema") if isinstance(document, dict) else None
    if found != schema:
        raise ValueError(f"{path} has the schema {found}, expected {schema}")
    return document


def resume(path: Path | None, schema: str, settings: dict[str, Any]) -> dict[str, Any]:
    """The file of an earlier part of this run, or {} if there is none. Raises ValueError if its settings differ."""
    if not path or not path.exists():
        return {}
    document = load(path, schema)
    if (found := document.get("settings")) != settings:
        raise ValueError(f"{path} has results of other settings: {found}, expected {settings}")
    return document


def write(path: str | Path, document: dict[str, Any]) -> None:
    """The whole file or none of it, also where the program is ended in the middle."""
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_name(path.name + ".unfinished")
    unfinished.write_text(text_of(document))
    unfinished.replace(path)


def text_of(document: dict[str, Any]) -> str:
    """JSON with a line for each entry of the document's lists and dictionaries."""
    return "{\n" + ",\n".join(f" {json.dumps(key)}: {_lines(value)}" for key, value in document.items()) + "\n}\n"


def _lines(value: Any) -> str:
    short = _rounded(value)
    if not value or not isinstance(value, (list, dict)):
        return json.dumps(short)
    if isinstance(value, list):
        return "[\n" + ",\n".join(f"  {json.dumps(entry)}" for entry in short) + "\n ]"
    return "{\n" + ",\n".join(f"  {json.dumps(key)}: {json.dumps(entry)}" for key, entry in short.items()) + "\n }"


def _rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _rounded(entry) for key, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return [_rounded(entry) for entry in value]
    return float(f"{value:.{DIGITS}g}") if isinstance(value, float) else value
