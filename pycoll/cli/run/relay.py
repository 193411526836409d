"""The pipes that bring the output of a job's processes to `pycoll run`, and the threads that forward it."""

import fcntl
import math
import os
import re
import subprocess
import termios
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from .lines import Sink, Source, log_of, standard_sinks, tag_of

_KEPT_LINES, _KEPT_CHARACTERS = 5, 500  # kept of a rank's last error output, and of each line in it
_MESSAGE = re.compile(rb"\x1epycoll-run ([a-z]+(?: \d+)+);\r?\n")
_PARTIAL_MESSAGE = re.compile(rb"\x1e[a-z\d ;\r-]{0,40}\Z")


class _MessageSource(Source):
    """The output of an mpirun or a remote shell, whose control messages go to `on_message` instead of being shown.

    rank.sh and feeder.py embed these messages in their output, because that is the only channel back to the launcher
    that ssh, srun and every mpirun provide.
    """

    def __init__(self, fd: int, sink: Sink, on_message: Callable[[list[str]], None]) -> None:
        super().__init__(fd, sink)
        self._on_message, self._partial_message = on_message, b""
        self._idle_clock = 0.0, math.inf  # total seconds before the current read, and its start time

    def idle(self) -> float:
        before, since = self._idle_clock
        return before + max(0.0, time.monotonic() - since)

    def _read(self, due: float) -> bytes | None:
        self._idle_clock = self.idle(), time.monotonic()
        chunk = super()._read(due)
        self._idle_clock = self.idle(), math.inf
        if chunk is None:
            rest, self._partial_message = self._partial_message, b""
            return rest or None
        text = self._partial_message + chunk
        for words in _MESSAGE.findall(text):
            self._on_message(words.decode().split())
        text = _MESSAGE.sub(b"", text)
        begun = _PARTIAL_MESSAGE.search(text[-64:])
        self._partial_message = begun[0] if begun else b""
        return text.removesuffix(self._partial_message)


class Relay:
    """Forwards the output of a job's processes, with one thread for each pipe.

    env: the ranks' environment variables, which say whether lines are tagged with the rank and written to log files.
    listens: whether to keep the end of each rank's standard error for last_words().
    """

    def __init__(self, env: Mapping[str, str], *, listens: bool = False) -> None:
        self._stdout_sink, self._stderr_sink = standard_sinks()
        self._tags_lines, self._log_folder, self._keeps_errors = (
            "PYCOLL_RUN_TAG" in env,
            env.get("PYCOLL_RUN_LOGS", ""),
            listens,
        )
        self._stop_read_fd, self._stop_write_fd = os.pipe()  # The first is readable once the second is closed.
        self._may_show_output = threading.Event()
        self._threads: list[threading.Thread] = []
        self._fallback_readers: list[subprocess.Popen] = []
        self._error_sources: dict[int, tuple[Source, threading.Thread]] = {}
        self._launcher_sources: list[_MessageSource] = []
        self._fds_to_close: list[int] = []  # descriptors that are closed at the end

    @contextmanager
    def pipes(
        self, rank: int | None = None, on_message: Callable[[list[str]], None] | None = None
    ) -> Iterator[tuple[int, int]]:
        """Yields the descriptors to pass as stdout and stderr to a rank, mpirun or ssh started inside the block.

        on_message: is called with the words of each control message in that process's output.
        """
        ends: list[int] = []

        def make(sink: Sink, _name: str) -> int:
            ours, theirs = _open_matching_pty(sink.file.fd) or os.pipe()
            ends.append(theirs)
            return ours

        try:
            self._connect_output(rank, make, on_message)
            yield ends[0], ends[-1]
        finally:
            for end in ends:
                os.close(end)

    def named_pipes(self, folder: Path, rank: int) -> None:
        """Creates named pipes in `folder` for a rank's output. If rank.sh finds none, the output goes through mpirun.

        The pipes' names include this machine's name, since a pipe in a shared folder does not reach another machine.
        """

        def make(sink: Sink, name: str) -> int:
            path = folder / f"{name}.{rank}.{os.uname().nodename}"
            if terminal := _open_matching_pty(sink.file.fd):
                self._fds_to_close.append(terminal[1])
                path.symlink_to(os.ttyname(terminal[1]))
                return terminal[0]
            os.mkfifo(path, 0o600)
            ours = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            os.set_blocking(ours, True)
            return ours

        with suppress(OSError):
            self._connect_output(rank, make)

    def begin(self) -> None:
        """Starts showing output.

        Output is held back until now, so that a user who reacts to it with a signal finds the handlers installed.
        """
        self._may_show_output.set()

    def await_begin(self) -> None:
        self._may_show_output.wait()

    def idle(self) -> float:
        """Returns the total seconds spent waiting for mpirun's output, excluding the time spent forwarding it."""
        return min((source.idle() for source in self._launcher_sources), default=0.0)

    def last_words(self, rank: int) -> list[str]:
        """Returns the last lines that an ended rank wrote to standard error."""
        if rank not in self._error_sources:
            return []
        source, thread = self._error_sources[rank]
        thread.join(0.2)  # Its children may have the pipe still.
        lines = (line.strip().rpartition("\r")[2] for line in source.last_bytes.decode(errors="replace").split("\n"))
        return [line[:_KEPT_CHARACTERS] for line in lines if line][-_KEPT_LINES:]

    def finish(self, *, hurried: bool) -> None:
        """Forwards the remaining output. It waits for a slow reader, but at most 5 s if `hurried`."""
        for standby in self._fallback_readers:
            standby.kill()
            standby.wait()
        os.close(self._stop_write_fd)
        until = time.monotonic() + 5
        for thread in self._threads:
            thread.join(max(0.0, until - time.monotonic()) if hurried else None)
        if not any(thread.is_alive() for thread in self._threads):
            for fd in (self._stop_read_fd, *self._fds_to_close):
                os.close(fd)

    def _connect_output(
        self, rank: int | None, make: Callable[[Sink, str], int], on_message: Callable[[list[str]], None] | None = None
    ) -> None:
        tag = tag_of(rank) if rank is not None and self._tags_lines else b""
        log = None if rank is None else log_of(self._log_folder, rank)
        self._fds_to_close += [log.fd] if log else []
        errors = self._stdout_sink if rank is not None and (self._tags_lines or self._log_folder) else self._stderr_sink

        def follow(sink: Sink, name: str) -> tuple[Source, threading.Thread]:
            fd = make(sink, name)
            if not on_message:
                return self._start_forwarding(fd, sink, Source(fd, sink, tag, log))
            self._launcher_sources.append(_MessageSource(fd, sink, on_message))
            return self._start_forwarding(fd, sink, self._launcher_sources[-1])

        follow(self._stdout_sink, "out")
        if errors is not self._stdout_sink or self._keeps_errors:  # Else one pipe serves both, which keeps their order.
            following = follow(errors, "errors")
            if rank is not None and self._keeps_errors:
                self._error_sources[rank] = following

    def _start_forwarding(self, fd: int, sink: Sink, source: Source) -> tuple[Source, threading.Thread]:
        # If we are killed, `cat` takes our place: a rank that prints while it saves its work must not fail for it.
        standby = subprocess.Popen(
            ["/bin/sh", "-c", "read -r _; exec cat <&2 2>/dev/null"],
            stdin=self._stop_read_fd,
            stdout=sink.file.fd,
            stderr=fd,
            start_new_session=True,
        )

        def copy() -> None:
            self.await_begin()
            source.copy(self._stop_read_fd)
            standby.kill()
            os.close(fd)

        thread = threading.Thread(target=copy, daemon=True)
        thread.start()
        self._fallback_readers.append(standby)
        self._threads.append(thread)
        return source, thread


def _open_matching_pty(fd: int) -> tuple[int, int] | None:
    """Opens a pseudo-terminal if `fd` is a terminal, so that programs keep colours and width. Returns both ends."""
    with suppress(OSError, termios.error):
        size = fcntl.ioctl(fd, termios.TIOCGWINSZ, bytes(8))
        ours, theirs = os.openpty()
        modes = termios.tcgetattr(theirs)
        modes[1] &= ~termios.OPOST  # The real terminal turns \n into \r\n.
        termios.tcsetattr(theirs, termios.TCSANOW, modes)
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, size)
        return ours, theirs
    return None
