"""What a rank is doing, for `pycoll status`. A thread sleeps at a socket in the job's folder until somebody asks."""

from __future__ import annotations

import json
import socket
import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from ..errors import TransportError
from ..messages.threads import start_thread
from .attendance import own_file

SECONDS = 1.0  # for which a rank watches itself before it answers
_PAUSE = 0.002  # seconds between two samples
_LIBRARIES = (str(Path(__file__).parents[1]), sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "<frozen")
_served = False


class Activity(NamedTuple):
    """collective: that is under way, "" if none. place: "train.py:88". waiting: the part of the time in collectives."""

    collective: str
    place: str
    waiting: float


def serve(communicators: Iterable[Any]) -> None:
    """From now on, if `pycoll run` has started this process. communicators: all that it has at any moment."""
    global _served
    if _served or not (file := own_file("activity")):
        return
    _served = True
    with suppress(OSError, TransportError):  # the folder is on another machine; the job needs none of this
        listener = socket.create_server(str(file), family=socket.AF_UNIX)
        start_thread("pycoll status", lambda: _answer(listener, communicators))


def ask(folder: Path, rank: int) -> Activity | None:
    """None if the rank has no communicator yet, or its Python does not get to answer."""
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as line:
        line.settimeout(SECONDS + 2)
        line.connect(str(folder / f"activity.{rank}"))
        return Activity(*json.loads(line.recv(4096)))
    return None


def _answer(listener: socket.socket, communicators: Iterable[Any]) -> None:
    with suppress(OSError):  # the program has closed all its descriptors
        while True:
            line, _ = listener.accept()
            with line, suppress(OSError):
                line.settimeout(SECONDS)
                line.sendall(json.dumps(_watch(communicators)).encode())


def _watch(communicators: Iterable[Any]) -> Activity:
    begin = last = time.monotonic()
    waited, collective = 0.0, ""
    while last < begin + SECONDS:
        time.sleep(_PAUSE)
        with suppress(RuntimeError):  # one is made just now
            collective = next(filter(None, (comm._under_way() for comm in communicators)), "")
        now = time.monotonic()
        waited, last = waited + (now - last) * bool(collective), now
    return Activity(collective, _place(), waited / (last - begin))


def _place() -> str:
    """Of the main thread: its innermost line outside libraries."""
    main = sys._current_frames().get(threading.main_thread().ident or 0)
    lines = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(main)]
    file, line = next((each for each in lines if not each[0].startswith(_LIBRARIES)), lines[0])
    return f"{Path(file).name}:{line}"
