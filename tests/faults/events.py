"""What ranks write down while a fault happens: lines of JSON, written at once, as the next moment may be their last."""

import json
import os
import time
from collections.abc import Iterator
from typing import Any


def note(rank: int, event: str, **facts: Any) -> None:
    line = json.dumps({"rank": rank, "event": event, "at": time.clock_gettime(time.CLOCK_MONOTONIC), **facts})
    os.write(1, f"\n{line}\n".encode())


def events_of(output: str) -> Iterator[dict[str, Any]]:
    for line in output.splitlines():
        if line.startswith('{"rank"'):
            yield json.loads(line)
