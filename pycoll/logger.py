"""What pycoll logs: by the logger "pycoll", whose level PYCOLL_LOG sets.

Lines go to stderr with time, rank and host, unless the program has set up logging of its own. Its formats may use
``%(rank)s`` and ``%(host)s`` for pycoll's records.
"""

from __future__ import annotations

import logging
import os
import socket
import sys

log = logging.getLogger("pycoll")
_RANKS = ("RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK", "SLURM_PROCID")
_rank: int | None = None


def set_rank(rank: int) -> None:
    """What lines call this process; until then, what its launcher does."""
    global _rank
    _rank = rank


def counted(number: int, noun: str) -> str:
    """ "1 node", "2 nodes"."""
    return f"{number} {noun}{'s' * (number != 1)}"


def _add_origin(record: logging.LogRecord) -> bool:
    record.rank = next((os.environ[name] for name in _RANKS if name in os.environ), 0) if _rank is None else _rank
    record.host = socket.gethostname()
    return True


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if len(log.handlers) > 1 or (log.propagate and logging.root.handlers):
            return
        try:
            sys.stderr.write(self.format(record) + "\n")  # at once, so that lines of ranks do not mix
            sys.stderr.flush()
        except Exception:
            self.handleError(record)


_handler = _Handler()
_handler.setFormatter(logging.Formatter("%(asctime)s pycoll rank %(rank)s on %(host)s %(levelname)s: %(message)s"))
log.addFilter(_add_origin)
log.addHandler(_handler)
