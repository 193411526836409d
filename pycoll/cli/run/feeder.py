"""Runs on rank 0's host, and passes the standard input that `pycoll run` sends in chunks on to that rank.

It sends two messages back. "input K" asks for chunk K, counted from 1, once the rank has read all earlier chunks. "read
K N" says that the rank has ended after N bytes of chunk K. rank.sh runs this file under mpirun, so it imports nothing
of pycoll.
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

_PAGE_BYTES = 4096  # A pipe of this size has room only when it is empty.


class Feeder:
    """Copies chunks of input into the rank's pipe, and requests each chunk once the rank has read the previous one.

    pipe: the write end of the rank's standard input.
    write: writes bytes to an output stream that `pycoll run` reads; it carries the requests.
    """

    def __init__(self, pipe: int, write: Callable[[bytes], object]) -> None:
        self._pipe, self._write = pipe, write
        self._chunks: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._chunk_number = self._chunk_bytes_written = 0  # the present chunk, and its bytes put into the pipe
        self._has_ended = False
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _PAGE_BYTES)
        threading.Thread(target=self._copy_chunks_to_pipe, daemon=True).start()

    def put(self, encoded: str) -> None:
        """Queues a base64-encoded chunk. An empty chunk ends the input."""
        self._chunks.put(base64.b64decode(encoded))

    def finish(self) -> None:
        """Reports how much of the current chunk the rank has read, and closes its pipe."""
        with self._lock:
            if not self._has_ended:
                self._has_ended = True
                unread = int.from_bytes(fcntl.ioctl(self._pipe, termios.FIONREAD, bytes(4)), sys.byteorder)
                self._report(f"read {self._chunk_number} {self._chunk_bytes_written - unread}")
                os.close(self._pipe)

    def _report(self, text: str) -> None:
        """Sends a message to `pycoll run` twice, since mpirun may split it and insert another rank's output."""
        self._write(2 * f"\x1epycoll-run {text};\n".encode())

    def _copy_chunks_to_pipe(self) -> None:
        poller, remaining = select.poll(), b""
        poller.register(self._pipe, select.POLLOUT)
        with suppress(OSError):  # The rank has closed its input.
            while poller.poll() == [(self._pipe, select.POLLOUT)]:
                with self._lock:
                    if self._has_ended:
                        return
                    if remaining:
                        self._chunk_bytes_written += os.write(self._pipe, remaining[:_PAGE_BYTES])
                        remaining = remaining[_PAGE_BYTES:]
                        continue
                    self._chunk_number, self._chunk_bytes_written = self._chunk_number + 1, 0
                    self._report(f"input {self._chunk_number}")
                if not (remaining := self._chunks.get()):
                    break
        self.finish()


def _feed_under_mpirun() -> None:
    """Feeds a rank that mpirun has started, until descriptor 3 closes at the rank's exit.

    Standard input has the chunks, and standard output is the rank's pipe.
    """
    feeder = Feeder(1, lambda text: os.write(2, text))

    def receive() -> None:
        with suppress(ValueError):  # The line is not valid base64.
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
    _feed_under_mpirun()
