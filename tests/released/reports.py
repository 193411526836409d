"""The keys of what commands write with `--json`. Their values would describe the machine."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

COMMANDS = {
    "advise": "--parameters 1e5 --codecs int8 --ranks 8 --bandwidth 1Gbit --latency 50us",
    "bench": "allreduce --sizes 1K --peer none",
    "check": "",
}


def _keys_of(value: Any, prefix: str) -> set[str]:
    if isinstance(value, list):
        return {key for each in value for key in _keys_of(each, f"{prefix}[]")}
    items = value.items() if isinstance(value, dict) else ()
    return {found for key, each in items for found in (f"{prefix}.{key}", *_keys_of(each, f"{prefix}.{key}"))}


def keys(command: str) -> list[str]:
    run = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "env", "-n", "2", "-m", "pycoll.cli", command]
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch, "report.json")
        line = [*run, *COMMANDS[command].split(), "--seconds", "0.02", "--json", file]
        done = subprocess.run(line, capture_output=True, text=True, timeout=300)
        assert file.exists(), done.stderr  # Its exit code says little: `check` returns 1 if a rank seems slow.
        return sorted(_keys_of(json.loads(file.read_text()), ""))
