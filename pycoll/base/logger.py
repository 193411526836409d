"""The logger "pycoll", whose level PYCOLL_LOG sets.

By default a record is one line on stderr, as text or JSON (PYCOLL_LOG_FORMAT), that starts with the rank and the
generation (the number of membership changes so far). If the program has configured logging itself, its handlers get the
records instead, and their formats may use ``%(rank)s``, ``%(generation)s`` and ``%(host)s``.
"""

import json
import logging
import os
import socket
import sys
from collections.abc import Iterable
from datetime import datetime
from itertools import groupby
from types import FrameType

log = logging.getLogger("pycoll")
_RANK_VARIABLES = ("RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK", "SLURM_PROCID")
FORMATS = ("text", "json")
_rank: int | None = None
_generation = 0


def set_rank(rank: int) -> None:
    """Sets the rank that log lines show. Before the first call, they show the rank from the launcher's variables."""
    global _rank
    _rank = rank


def set_generation(generation: int) -> None:
    global _generation
    _generation = generation


def set_format(name: str) -> None:
    """Sets the format of log lines to one of FORMATS."""
    _handler.setFormatter(_JsonFormatter() if name == "json" else _TEXT_FORMATTER)


def named_ranks(ranks: Iterable[int]) -> str:
    """Formats ranks for a message, as in "rank 3" or "ranks 0-2, 5"."""
    ordered = sorted(ranks)
    runs = ([rank for _, rank in run] for _, run in groupby(enumerate(ordered), lambda at: at[1] - at[0]))
    spans = ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
    return f"rank{'s' * (len(ordered) > 1)} {spans}"


def counted(number: int, noun: str) -> str:
    """Formats a number with its noun, as in "1 node" or "2 nodes"."""
    return f"{number} {noun}{'s' * (number != 1)}"


def level_of_program() -> int:
    """Returns the `stacklevel` that makes the caller's warning point at the innermost frame outside pycoll."""
    level = 1
    frame: FrameType | None = sys._getframe(1)
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] == "pycoll":
        level, frame = level + 1, frame.f_back
    return level


def _add_origin(record: logging.LogRecord) -> bool:
    given = (int(os.environ[name]) for name in _RANK_VARIABLES if os.environ.get(name, "").isdecimal())
    record.rank = next(given, 0) if _rank is None else _rank
    record.generation, record.host = _generation, socket.gethostname()
    record.origin = f"rank {vars(record)['rank']}" + (f" generation {_generation}" if _generation else "")
    return True


class _JsonFormatter(logging.Formatter):
    """Formats a record as a line of JSON, with any further entries given as extra={"fields": ...}."""

    def format(self, record: logging.LogRecord) -> str:
        origin = {name: getattr(record, name) for name in ("rank", "generation", "host")}
        time = datetime.fromtimestamp(record.created).astimezone().isoformat("T", "milliseconds")
        entry = {"time": time, "level": record.levelname.lower(), "message": super().format(record)}
        return json.dumps(origin | entry | getattr(record, "fields", {}))


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if len(log.handlers) > 1 or (log.propagate and logging.root.handlers):
            return
        try:
            line = self.format(record).replace("\n", "\\n")
            sys.stderr.write(line + "\n")  # at once, so that lines of ranks do not mix
            sys.stderr.flush()
        except Exception:
            self.handleError(record)


_TEXT_FORMATTER = logging.Formatter("pycoll %(origin)s on %(host)s %(asctime)s %(levelname)s: %(message)s")
_handler = _Handler()
_handler.setFormatter(_TEXT_FORMATTER)
log.addFilter(_add_origin)
log.addHandler(_handler)
