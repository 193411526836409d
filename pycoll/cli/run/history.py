"""What becomes of a job's ranks, a JSON object a line: for `pycoll run --history FILE`, and for `pycoll status`."""

from __future__ import annotations

import json
import sys
import threading
from collections import deque
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import IO, Any

from ...formats import check_version

NAME = "history"  # of the file in a job's folder
VERSION = 1  # of a line; one without a version is of version 1
_LINES, _BYTES = 5, 500  # that are kept of a rank's last words; of a line, so many


class LastWords:
    """Passes on what a rank writes to stderr, and keeps its last lines."""

    def __init__(self, source: IO[bytes], to: IO[bytes]) -> None:
        self._lines: deque[str] = deque(maxlen=_LINES)
        self._thread = threading.Thread(target=self._listen, args=(source, to), daemon=True)
        self._thread.start()

    def _listen(self, source: IO[bytes], to: IO[bytes]) -> None:
        for line in source:
            try:
                to.write(line)
                to.flush()
            except (OSError, ValueError):  # nobody reads it any more
                pass
            if text := line.decode(errors="replace").strip():
                self._lines.append(text[:_BYTES])
        if to is not sys.stderr.buffer:  # what puts the rank's number in front ends with it
            to.close()

    def __call__(self) -> list[str]:
        """Of a rank that has ended."""
        self._thread.join(0.2)  # its children may have the pipe still
        return list(self._lines)


class History:
    """Written to all these files."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._files = [file.open("a") for file in files]

    def note(self, event: str, **about: Any) -> None:
        time = datetime.now().astimezone().isoformat("T", "milliseconds")
        line = json.dumps({"version": VERSION, "time": time, "event": event, **about})
        for file in self._files:
            file.write(line + "\n")
            file.flush()


def read(folder: Path) -> list[dict[str, Any]]:
    """What has become of a job so far; the last line may be on its way.

    Raises InvalidArgument if a later release has started the job.
    """
    found = []
    for line in (folder / NAME).read_text().splitlines():
        try:
            found.append(json.loads(line))
        except ValueError:
            break
        check_version("history", folder / NAME, found[-1].get("version", 1), VERSION)
    return found
