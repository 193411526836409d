"""What releases offered and stored, a folder for each. `python -m released` adds one: see docs/stability.md."""

from pathlib import Path

HERE = Path(__file__).parent


def folders_with(name: str) -> list[Path]:
    """Not every release had every format."""
    return sorted(path.parent for path in HERE.glob(f"*/{name}"))
