"""Logs the starts and exits of a job's ranks as JSON lines, for `pycoll run --history FILE` and `pycoll status`."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from ...base.checksums import take_checksum, with_checksum
from ...base.files import parse_json
from ...base.formats import check_version
from ...base.logger import log
from .lines import File, warn_unwritable
from .outputs import refuse_unless_full

NAME = "history"  # of the file in a job's folder
VERSION = 1  # of a line; one without a version is of version 1


class History:
    """A log of a job's events. Each event is appended to all `files`, and to `named`, the user's --history file.

    Raises CommandError if `named` cannot be created, unless its disk is full.
    """

    def __init__(self, files: Sequence[Path] = (), named: Path | None = None) -> None:
        self._files: list[File] = []
        for path in filter(None, (named, *files)):
            try:
                self._files.append(File(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666), str(path)))
            except OSError as error:
                if path is named:
                    refuse_unless_full("--history", path, error)
                else:
                    warn_unwritable(str(path), error)

    def close(self) -> None:
        for file in self._files:
            os.close(file.fd)

    def note(self, event: str, **fields: Any) -> None:
        time = datetime.now().astimezone().isoformat("T", "milliseconds")
        line = with_checksum(json.dumps({"version": VERSION, "time": time, "event": event, **fields}))
        for file in self._files:
            file.write(line.encode())


def read(folder: Path) -> list[dict[str, Any]]:
    """Returns the job's events so far. A line that is damaged, or cut off by a full disk, is skipped with a warning.

    Raises InvalidArgument if a later release of pycoll wrote the history in a newer format.
    """
    path, found = folder / NAME, []
    for number, line in enumerate(path.read_text(errors="replace").split("\n"), 1):
        event = None
        with suppress(ValueError):
            event = parse_json(line)
        if isinstance(event, dict) and take_checksum(line, event):
            check_version("history", path, event.get("version", 1), VERSION)
            found.append(event)
        elif line:
            log.warning("history: line %d of %s is damaged or unfinished, and is skipped", number, path)
    return found
