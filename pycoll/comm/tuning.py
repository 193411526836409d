"""The table that `pycoll tune` measured: which algorithm is the fastest from how many bytes on."""

from __future__ import annotations

import json
from pathlib import Path

from ..errors import InvalidArgument
from ..logger import log

#: (collective, transport, ranks, from how many bytes, algorithm, of arrays on CUDA devices)
Rule = tuple[str, str, int, int, str, bool]


def rules_over(transport: str, rules: list[Rule]) -> list[tuple[str, bool, int, int, str, bool]]:
    """Those measured over a transport, as the core takes them: whether ranks share memory in place of its name."""
    return [(kind, over == "shm", *rest) for kind, over, *rest in rules if over == transport]  # type: ignore[misc]


def load_rules(path: Path) -> list[Rule]:
    """The measured table in a file, or an empty list if there is none."""
    try:
        if not path.is_file():
            return []
    except OSError:  # in a folder that this user may not enter
        return []
    try:
        table = json.loads(path.read_text())
        if table["version"] != 1:
            raise ValueError(f"version {table['version']}")
        rules = [
            (
                *(e["collective"], str(e["transport"]), int(e["ranks"]), int(e["bytes"])),
                *(e["algo"], e.get("device") == "cuda"),
            )
            for e in table["entries"]
        ]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise InvalidArgument(
            f"init: {path} is not a table that `pycoll tune` wrote ({error}); delete it or tune again"
        ) from None
    log.info("algorithms chosen by %s, %d entries", path, len(rules))
    return rules
