"""On rank 0's host: gives the rank the input that `pycoll run` sends, and reports how much of it the rank has read.

Chunks count from 1. "input K" asks for chunk K once the rank has read all before it, and "read K N" says that the rank
has ended after N bytes of chunk K. rank.sh runs this file under mpirun, so it imports nothing of pycoll.
"""

import base64
import fcntl
import os
import queue
import select
import signal
import sys
import termios
import threading
from collections.abc import Callable
from contextlib import suppress

_PAGE = 4096  # A pipe of this size has room only when it is empty.


class Feeder:
    """pipe: the writing end of the rank's input. write: adds bytes to the output, which leads to `pycoll run`."""

    def __init__(self, pipe: int, write: Callable[[bytes], object]) -> None:
        self._pipe, self._write = pipe, write
        self._chunks: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._count = self._written = 0  # the present chunk, and its bytes that have gone into the pipe
        self._has_ended = False
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _PAGE)
        threading.Thread(target=self._copy, daemon=True).start()

    def put(self, encoded: str) -> None:
        """An empty chunk is the end of the input."""
        self._chunks.put(base64.b64decode(encoded))

    def finish(self) -> None:
        """For the rank's end."""
        with self._lock:
            if not self._has_ended:
                self._has_ended = True
                unread = int.from_bytes(fcntl.ioctl(self._pipe, termios.FIONREAD, bytes(4)), sys.byteorder)
                self._tell(f"read {self._count} {self._written - unread}")
                os.close(self._pipe)

    def _tell(self, text: str) -> None:
        """Twice, because mpirun may cut a message apart and put another rank's output in between."""
        self._write(2 * f"\x1epycoll-run {text};\n".encode())

    def _copy(self) -> None:
        room, left = select.poll(), b""
        room.register(self._pipe, select.POLLOUT)
        with suppress(OSError):  # The rank has closed its input.
            while room.poll() == [(self._pipe, select.POLLOUT)]:
                with self._lock:
                    if self._has_ended:
                        return
                    if left:
                        self._written += os.write(self._pipe, left[:_PAGE])
                        left = left[_PAGE:]
                        continue
                    self._count, self._written = self._count + 1, 0
                    self._tell(f"input {self._count}")
                if not (left := self._chunks.get()):
                    break
        self.finish()


def _under_mpirun() -> None:
    """Standard input has the chunks, standard output is the rank's pipe, and descriptor 3 ends with the rank."""
    feeder = Feeder(1, lambda text: os.write(2, text))

    def receive() -> None:
        with suppress(ValueError):  # It is no base64.
            for line in os.fdopen(0, "rb", closefd=False):
                word, _, chunk = line.decode().partition(" ")
                if word != "input" or not chunk.endswith("\n"):
                    break
                feeder.put(chunk)
                if chunk == "\n":
                    return
        os.write(2, b"pycoll run: mpirun has lost a part of rank 0's input; --launcher env does without mpirun\n")
        os.kill(os.getppid(), signal.SIGKILL)

    threading.Thread(target=receive, daemon=True).start()
    os.read(3, 1)
    feeder.finish()
    os._exit(0)


if __name__ == "__main__":
    _under_mpirun()
