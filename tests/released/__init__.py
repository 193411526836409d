"""What releases stored, a folder for each. `python -m released` adds one: see docs/internals/testing.md."""

from pathlib import Path

HERE = Path(__file__).parent
#: Oldest first. Each is the name of a folder here, and of a commit or tag.
RELEASES = ("4613572", "bdd8254", "479b7b6", "3fc34d1", "e1402a0", "3037211", "f6b2a94", "b149c74", "5ecfe665")


def folders_with(name: str) -> list[Path]:
    """Not every release had every format."""
    return sorted(path.parent for path in HERE.glob(f"*/{name}"))
