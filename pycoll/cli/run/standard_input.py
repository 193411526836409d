"""Distributes the standard input of `pycoll run` to the ranks.

All ranks on this machine share a terminal, so that any of them can stop in a debugger. A file or a pipe goes to rank 0
alone, wherever that runs.
"""

import base64
import ctypes
import os
import queue
import select
import socket
import stat
import termios
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .lines import say

IN_CHUNKS, NO_INPUT = "--input=chunks", "--input=none"  # options of rank.sh
CHUNK = 32 << 10  # bytes; an encoded chunk fits an empty pipe, so it never delays a signal behind it
SMALL_CHUNK = 3000  # Open MPI 5.0 garbles what it forwards to another host, unless that is one read of 4,096 bytes.
_libc = ctypes.CDLL(None, use_errno=True)


def terminal() -> str:
    """Returns the path of the terminal on standard input, or "" if there is none."""
    with suppress(OSError):
        return os.ttyname(0)
    return ""


@contextmanager
def terminal_restored() -> Iterator[None]:
    """Restores the terminal's modes after the block, since a rank that is ended in a debugger leaves echo off.

    If the output goes to a pager, that keeps its modes.
    """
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
    """Returns whether standard input is a file, a pipe or a socket, and not a terminal or /dev/null."""
    return not (os.isatty(0) or os.path.samestat(os.fstat(0), Path(os.devnull).stat()))


class Sender:
    """Sends standard input to rank 0's Feeder (feeder.py), one base64 chunk per line. An empty chunk is the end.

    It peeks at each chunk, and later consumes only the bytes that rank 0 has read. The rest stays for the next reader,
    such as the `while read` loop that has started the job.
    """

    def __init__(self, send: Callable[[str], None], size: int = CHUNK) -> None:
        self._send, self._max_chunk_bytes = send, size
        self._chunk_requests: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._chunk_number = self._chunk_bytes_sent = 0  # the last chunk that was asked for, and its bytes
        # _is_consumed means that the chunk could not be peeked at, and had to be read.
        self._is_consumed = self._has_ended = False
        threading.Thread(target=self._serve, daemon=True).start()

    def on_message(self, words: list[str]) -> None:
        """Handles a message from the feeder, which may be a duplicate."""
        with self._lock:
            if self._has_ended:
                return
            if words == ["input", str(self._chunk_number + 1)]:
                self._consume(self._chunk_bytes_sent)
                self._chunk_number += 1
                self._chunk_requests.put(None)
            elif words[:-1] == ["read", str(self._chunk_number)]:
                self._consume(int(words[-1]))
                self._has_ended = True

    def _consume(self, count: int) -> None:
        if self._is_consumed and count < self._chunk_bytes_sent:
            say(
                f"{self._chunk_bytes_sent - count} bytes of standard input were read ahead, and are lost; "
                "</dev/null avoids that"
            )
        with suppress(OSError):
            if count and not self._is_consumed and select.select([0], [], [], 0)[0]:
                os.read(0, count)
        self._chunk_bytes_sent = 0

    def _serve(self) -> None:
        while True:
            self._chunk_requests.get()
            while (chunk := self._next_chunk() if has_data() else b"") is None:
                continue
            self._send(f"input {base64.b64encode(chunk).decode()}\n")
            if not chunk:
                return

    def _next_chunk(self) -> bytes | None:
        """Waits for the next chunk and returns it, or None if another reader has taken it first."""
        select.select([0], [], [])
        with self._lock:
            chunk, self._is_consumed = b"", False
            try:
                chunk = chunk if self._has_ended else _peek(self._max_chunk_bytes)
            except BlockingIOError:
                return None
            except OSError:
                with suppress(OSError):  # Input that cannot be read has ended.
                    chunk, self._is_consumed = os.read(0, self._max_chunk_bytes), True
            self._chunk_bytes_sent = len(chunk)
            return chunk


def _peek(size: int) -> bytes:
    """Returns the next bytes of standard input without consuming them. Raises OSError where Linux cannot do that."""
    mode = os.fstat(0).st_mode
    if stat.S_ISSOCK(mode):
        buffer = ctypes.create_string_buffer(size)
        length = _check_libc_result(_libc.recv(0, buffer, ctypes.c_size_t(size), socket.MSG_PEEK | socket.MSG_DONTWAIT))
        return buffer.raw[:length]
    if not stat.S_ISFIFO(mode):
        return os.pread(0, size, os.lseek(0, 0, os.SEEK_CUR))
    reading, writing = os.pipe()
    try:
        return os.read(reading, _check_libc_result(_libc.tee(0, writing, ctypes.c_size_t(size), os.SPLICE_F_NONBLOCK)))
    finally:
        os.close(reading)
        os.close(writing)


def _check_libc_result(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
