"""Merges the output of several processes into one stream, keeping lines whole and progress bars animated.

A process's unfinished line is shown after a short delay, and the output of other processes then waits for that line to
end. After a timeout they interrupt the line, which is repeated from its start when it continues. No output waits for a
progress bar.

rank.sh runs this file for ranks that mpirun has started on other machines, so it imports nothing of pycoll.
"""

import math
import os
import re
import select
import sys
import threading
import time
from contextlib import suppress
from functools import cache

SHOW_DELAY = 0.1  # seconds before an unfinished line is shown
LINE_TIMEOUT = 3.0  # seconds that other sources wait for the end of such a line
_STDIO_BLOCK_BYTES = 4096  # bytes; a program that buffers its output cuts it at multiples of this
_MAX_LINE_BYTES = 16 << 20  # bytes of an unfinished line
_LINE_START = re.compile(rb"(?<=\n)(?=[^\r])|(?<=\r)(?=[^\r\n])")
_CARRIAGE_RETURN = re.compile(rb"\r(?!\n)")


class File:
    """A file descriptor whose write errors, such as a full disk or a closed pipe, warn once instead of raising."""

    def __init__(self, fd: int, name: str) -> None:
        self.fd, self._name = fd, name
        self._has_warned = self._is_truncated = False

    def write(self, text: bytes) -> None:
        """Writes all of the text. Each call tries again after an error, since a full disk may have room again."""
        whole = left = memoryview(b"\n" + text if self._is_truncated else text)
        try:
            while left:
                try:
                    left = left[os.write(self.fd, left) :]
                except BlockingIOError:  # Another program has made the shared descriptor non-blocking.
                    select.select([], [self.fd], [], 1.0)
            self._is_truncated = False
        except OSError as error:
            self._is_truncated |= len(left) < len(whole)
            if not self._has_warned:
                self._has_warned = True
                warn_unwritable(self._name, error)


class Sink:
    """An output file that several sources (the output streams of processes) share.

    whole: write only complete lines, so that each update of a progress bar becomes a line. Use it for output that goes
        through an mpirun, which holds unfinished lines back or mixes them.
    """

    def __init__(self, file: File, *, whole: bool = False) -> None:
        self.file, self.whole = file, whole
        self.open: Source | None = None  # the source whose unfinished line was written last
        self._open_line_changed = threading.Condition()
        self._erase_line_bytes = b"\r\x1b[K" if os.isatty(file.fd) else b"\r"

    def is_free_for(self, source: Source) -> bool:
        return self.open is None or self.open is source or not self.open.is_awaited

    def put(self, source: Source, text: bytes) -> None:
        with self._open_line_changed:
            self._open_line_changed.wait_for(lambda: self.is_free_for(source), LINE_TIMEOUT)
            if self.open is not source and not _CARRIAGE_RETURN.match(text):
                text = source.shown + text
            replaces = b"\r" in text and b"\n" not in text
            before = b"" if self.open is source else self._end_open_line(by_bar=replaces)
            source.note_shown(text, continued=self.open is source)
            self.open = None if text.endswith(b"\n") else source
            if self.whole:
                for line in re.findall(rb"[^\n]*\n", text + self._end_open_line(by_bar=False)):
                    self.file.write(line)
            else:
                self.file.write(before + text)
            self._open_line_changed.notify_all()

    def offer(self, source: Source, text: bytes) -> bool:
        """Writes an unfinished line, unless another source's line must end first. Returns whether it did."""
        with self._open_line_changed:
            if is_free := self.is_free_for(source) and not self.whole:
                self.put(source, text)
            return is_free

    def release(self, source: Source) -> None:
        """Stops other sources from waiting for the unfinished line of `source`, which has ended."""
        with self._open_line_changed:
            source.may_be_interrupted = True
            self._open_line_changed.notify_all()

    def put_line(self, line: bytes) -> None:
        with self._open_line_changed:
            self.file.write(self._end_open_line(by_bar=False) + line)
            self._open_line_changed.notify_all()

    def _end_open_line(self, *, by_bar: bool) -> bytes:
        """Returns the bytes that end the unfinished line that was written last, or b"" if there is none.

        by_bar: the next text is a progress bar. It overwrites an unfinished bar, so that bars do not scroll the
            terminal.
        """
        other, self.open = self.open, None
        if other is None:
            return b""
        other.may_be_interrupted = True
        return self._erase_line_bytes if by_bar and other.is_bar else b"\n"


class Source:
    """A pipe or pseudo-terminal that a process writes to. `tag` prefixes each line, and `log` gets a plain copy."""

    def __init__(self, fd: int, sink: Sink, tag: bytes = b"", log: File | None = None) -> None:
        self._fd, self._sink, self._tag, self._log = fd, sink, tag, log
        self._previous_byte = b"\n"  # the last byte that was read
        self._poll = select.poll()
        self._poll.register(fd, select.POLLIN)
        self._reads_left = math.inf
        self.last_bytes = b""
        self.shown = b""  # the visible part of the unfinished line; empty if too long to repeat
        self.is_bar = self.may_be_interrupted = False

    @property
    def is_awaited(self) -> bool:
        return not (self.is_bar or self.may_be_interrupted)

    def note_shown(self, text: bytes, *, continued: bool) -> None:
        _, ended, line = text.rpartition(b"\n")
        if ended:
            self.is_bar = self.may_be_interrupted = False
        self.is_bar |= b"\r" in line
        shown = (self.shown + line if continued and not ended else line).rpartition(b"\r")[2]
        self.shown = shown if len(shown) <= _STDIO_BLOCK_BYTES else b""

    def copy(self, stop: int | None = None) -> None:
        """Copies this stream to the sink until all its writers have closed it.

        stop: a descriptor. Once it is readable, copying ends as soon as the pending output is drained.
        """
        if stop is not None:
            self._poll.register(stop, select.POLLIN)
        held, due = bytearray(), math.inf
        while (chunk := self._read(due)) is not None:
            lines, ended, rest = self._tag_lines(chunk).rpartition(b"\n")
            if ended:
                self._sink.put(self, bytes(held) + lines + ended)
                held, due = bytearray(), math.inf
            held += rest
            now, is_bar = time.monotonic(), self.is_bar or b"\r" in held[-_STDIO_BLOCK_BYTES:]
            if not held:
                continue
            if len(held) > _MAX_LINE_BYTES or (is_bar and now >= due):
                self._sink.put(self, bytes(held))
            elif chunk and len(chunk) % _STDIO_BLOCK_BYTES == 0 and not is_bar:  # The rest is in the program's buffer.
                due = math.inf
                continue
            elif is_bar or (now < due and self._sink.open is not self):
                due = min(due, now + SHOW_DELAY * (10 if self._sink.whole else 1))
                continue
            elif not self._sink.offer(self, bytes(held)):
                due = now + SHOW_DELAY
                continue
            held, due = bytearray(), math.inf
        if held:
            self._sink.put(self, bytes(held))
        self._sink.release(self)

    def _read(self, due: float) -> bytes | None:
        """Returns the next chunk, b"" if the time `due` comes first, or None at the end of the stream."""
        ready = dict(self._poll.poll(None if due == math.inf else max(0.0, due - time.monotonic()) * 1e3))
        if not ready:
            return b""
        if ready.keys() - {self._fd}:  # A process that has escaped the job may write for ever.
            self._reads_left = min(self._reads_left, 64) - 1
        if self._fd not in ready or self._reads_left < 0:
            return None
        try:
            chunk = os.read(self._fd, 1 << 16)
        except OSError:  # This is how a pseudo-terminal ends.
            return None
        self.last_bytes = (self.last_bytes + chunk)[-4 * _STDIO_BLOCK_BYTES :]
        if self._log:
            self._log.write(chunk)
        return chunk or None

    def _tag_lines(self, chunk: bytes) -> bytes:
        if not (self._tag and chunk):
            return chunk
        text, self._previous_byte = self._previous_byte + chunk, chunk[-1:]
        return _LINE_START.sub(self._tag, text)[1:]


def standard_sinks() -> tuple[Sink, Sink]:
    """Returns the sinks of standard output and error, which are one object if both lead to the same file."""
    for fd in range(3):
        try:
            os.fstat(fd)
        except OSError:  # It was closed, and the next file that is opened would take its number.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
    return _sinks(same=os.path.sameopenfile(1, 2))


@cache
def _sinks(*, same: bool) -> tuple[Sink, Sink]:
    errors = Sink(File(2, "standard error"))
    return errors if same else Sink(File(1, "standard output")), errors


def say(sentence: str) -> None:
    standard_sinks()[1].put_line(f"pycoll run: {sentence}\n".encode(errors="backslashreplace"))


def warn_unwritable(name: str, error: OSError) -> None:
    say(f"{name} cannot be written: {error.strerror}; the job continues without it")


def log_of(folder: str, rank: int) -> File | None:
    """Opens the rank's log file. Returns None if `folder` is empty, or the file cannot be created."""
    name = f"{folder}/rank{rank}.log"
    try:
        return File(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666), name) if folder else None
    except OSError as error:
        warn_unwritable(name, error)
        return None


def tag_of(rank: int) -> bytes:
    return b"[%d] " % rank


def _filter_rank_output(rank: int) -> None:
    """Tags and logs a rank's output until descriptor 3 signals the rank's exit.

    A forked process then forwards the output of any children that outlive the rank.
    """
    if logs := os.environ.get("PYCOLL_RUN_LOGS", ""):
        with suppress(OSError):  # log_of() says what is wrong.
            os.makedirs(logs, exist_ok=True)  # noqa: PTH103 (pathlib would double the time that this takes to start)
    tag = tag_of(rank) if os.environ.get("PYCOLL_RUN_TAG") else b""
    sink, log = Sink(File(1, "standard output"), whole=True), log_of(logs, rank)
    Source(0, sink, tag, log).copy(stop=3)
    writers = select.poll()
    writers.register(0, select.POLLIN)
    if writers.poll(0) != [(0, select.POLLHUP)] and not os.fork():
        Source(0, sink, tag, log).copy()


if __name__ == "__main__":
    _filter_rank_output(int(sys.argv[1]))
