"""Which ranks read the standard input of `pycoll run`.

All ranks on this machine share a terminal, so that any of them can stop in a debugger. A file or a pipe goes to rank 0
alone, wherever that runs.
"""

from __future__ import annotations

import base64
import itertools
import os
import queue
import select
import termios
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .lines import standard_sinks
from .relay import message

IN_CHUNKS, NO_INPUT = "--input=chunks", "--input=none"  # options of rank.sh
CHUNK = 32 << 10  # bytes; encoded, they still fit an empty pipe, so they never hold up a signal behind them
SMALL_CHUNK = 3000  # Open MPI 5.0 garbles what it forwards to another host, unless that is one read of 4,096 bytes.


def terminal() -> str:
    """The path of the terminal that is standard input, or "" if there is none."""
    with suppress(OSError):
        return os.ttyname(0)
    return ""


@contextmanager
def terminal_restored() -> Iterator[None]:
    """A rank that is ended at a debugger's prompt would leave the terminal without echo. A pager keeps its modes."""
    modes = termios.tcgetattr(0) if _is_foreground() and os.isatty(1) else None
    try:
        yield
    finally:
        if modes and _is_foreground():
            with suppress(termios.error):
                termios.tcsetattr(0, termios.TCSANOW, modes)


def _is_foreground() -> bool:
    with suppress(OSError):
        return os.tcgetpgrp(0) == os.getpgrp()
    return False


def has_data() -> bool:
    """Whether standard input is a file, a pipe or a socket, and not a terminal or /dev/null."""
    return not (os.isatty(0) or os.path.samestat(os.fstat(0), Path(os.devnull).stat()))


def sender(send: Callable[[str], None], size: int = CHUNK) -> Callable[[int], None]:
    """Sends standard input to rank 0's host as lines of text, each with a chunk. An empty chunk is the end.

    Returns the function that takes the host's requests for chunks, which count from 1 and may be repeated.
    """
    requests: queue.SimpleQueue[int] = queue.SimpleQueue()

    def serve() -> None:
        for count in itertools.count(1):
            while requests.get() != count:
                continue
            chunk = b""
            with suppress(OSError):  # Input that cannot be read has ended.
                if has_data() and select.select([0], [], []):
                    chunk = os.read(0, size)
            send(f"input {base64.b64encode(chunk).decode()}\n")
            if not chunk:
                return

    threading.Thread(target=serve, daemon=True).start()
    return requests.put


class Receiver:
    """On rank 0's host: asks for input as fast as the rank reads it. `fd` is the rank's end of the pipe."""

    def __init__(self) -> None:
        self.fd, self._ours = os.pipe()
        self._chunks: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        threading.Thread(target=self._copy, daemon=True).start()

    def put(self, encoded: str) -> None:
        self._chunks.put(base64.b64decode(encoded))

    def _copy(self) -> None:
        with suppress(OSError), os.fdopen(self._ours, "wb") as pipe:
            for count in itertools.count(1):
                standard_sinks()[0].file.write(message(f"input {count}"))
                if not pipe.write(self._chunks.get()):
                    return
                pipe.flush()
