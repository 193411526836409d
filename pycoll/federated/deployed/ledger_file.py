"""A deployed server's write-ahead copy of its privacy ledger, STATE.ledger.

The state file holds the model and is written after a round. This file is small, and is written before the round.
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any

from ...base.checksums import with_checksum
from ...base.files import read_checked_json, replacing, sync
from ...base.formats import damaged
from ...errors import Error
from ...training.state.state_dicts import Entries
from ..ledger import Counts, counts_in


def ledger_path(state: Path) -> Path:
    return state.with_name(f"{state.name}.ledger")


def read_ledger(state: Path, operation: str) -> Counts:
    """Returns the privacy ledger's counts from the file `state` + ".ledger", or empty counts if it does not exist.

    Raises InvalidArgument if the file is damaged.
    """
    if not (path := ledger_path(state)).exists():
        return Counter()
    ledger, is_intact = read_checked_json(operation, path)
    counts = counts_in(Entries(f"{operation}: {path}", ledger))
    if not is_intact:
        raise damaged(operation, path, "its checksum does not match")
    return counts


def write_ledger(state: Path, ledger: dict[str, Any]) -> None:
    """Replaces the file `state` + ".ledger", and returns once it is synced to disk. Raises Error if that fails."""
    path = ledger_path(state)
    try:
        with replacing(path) as draft:
            draft.write_text(with_checksum(json.dumps(ledger)))
            sync(draft)
        sync(path.resolve().parent)
    except OSError as error:
        raise Error(f"Server: cannot write {path}: {error.strerror}") from error
