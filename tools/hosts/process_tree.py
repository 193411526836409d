"""A process that tests and benchmarks can end with all its descendants."""

import os
import signal
import subprocess
import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

GRACE = 2.0  # seconds between SIGTERM and SIGKILL
KILL_TIMEOUT = 8.0  # A driver can keep a killed process alive, so the wait for it is limited.


class ProcessTree(subprocess.Popen):
    """A process that is ended with all its descendants when its `with` block is left.

    Launchers give ranks sessions of their own, so descendants are found by a mark in their environment.
    `variables` change this process's environment, where None removes one. `options` are those of Popen.
    """

    MARK = "BENCH_PROCESS_TREE"  # A tree within another one needs another variable.

    def __init__(self, command: Sequence[str], variables: Mapping[str, str | None], **options: Any) -> None:
        self._mark = uuid.uuid4().hex
        merged = {**os.environ, **variables, self.MARK: self._mark}
        environment = {name: value for name, value in merged.items() if value is not None}
        super().__init__(command, env=environment, stdin=subprocess.DEVNULL, **options)

    def __exit__(self, *_: object) -> None:
        self.end()

    def status_within(self, seconds: float) -> int | None:
        """Waits for the exit status, and returns None at the timeout."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(seconds)
        return self.returncode

    def end(self, grace: float = GRACE) -> None:
        """Sends SIGTERM to what still runs, and SIGKILL after `grace` seconds."""
        kill_at = time.monotonic() + grace
        _send(self.running(), signal.SIGTERM)
        while (left := self.running()) and time.monotonic() < kill_at + KILL_TIMEOUT:
            if time.monotonic() >= kill_at:
                _send(left, signal.SIGKILL)
            time.sleep(0.02)
        for pipe in filter(None, (self.stdout, self.stderr)):
            pipe.close()

    def running(self) -> set[int]:
        """The ids of the process and its descendants."""
        wanted = f"{self.MARK}={self._mark}".encode()
        found = {self.pid} if self.poll() is None else set()
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has exited, or belongs to another user.
                if wanted in (path / "environ").read_bytes().split(b"\0"):
                    found.add(int(path.name))
        return found


def _send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
