"""Ranks on hosts in milliseconds: forks of this process, which has imported what they need."""

import ctypes
import gc
import itertools
import os
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from typing import NoReturn

from hosts import Hosts, Result

PR_SET_PDEATHSIG = 1
_ports = itertools.cycle(range(20000, 30000))  # below those that the system draws


def _unnamed_file() -> int:
    """conda-forge's Python has no os.memfd_create."""
    with tempfile.TemporaryFile("ab+") as file:
        return os.dup(file.fileno())


class Forks:
    """Inside a `with`, body(rank) runs on the host places[rank], with RANK, WORLD_SIZE and MASTER_* set.

    end: called with a rank's exit code, and does not return.
    """

    def __init__(
        self,
        hosts: Hosts,
        places: Sequence[int],
        body: Callable[[int], object],
        end: Callable[[int], object] = os._exit,
    ) -> None:
        self._hosts, self._places, self._body, self._end = hosts, places, body, end
        self.port = next(_ports)
        self.pids: list[int] = []
        self._codes: dict[int, int] = {}

    def __enter__(self) -> Forks:
        self._files = [(_unnamed_file(), _unnamed_file()) for _ in self._places]
        sys.stdout.flush()
        for rank in range(len(self._places)):
            self.pids.append(os.fork() or self._run(rank))
        return self

    def __exit__(self, *_: object) -> None:
        for pid in set(self.pids) - set(self._codes):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        for file in itertools.chain(*self._files):
            os.close(file)

    def running(self) -> int:
        """How many ranks have not ended."""
        for pid in set(self.pids) - set(self._codes):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                self._codes[pid] = os.waitstatus_to_exitcode(status)
        return len(self.pids) - len(self._codes)

    def wait(self, seconds: float) -> list[Result]:
        """What each rank has left behind when all have ended, or after that time."""
        deadline = time.monotonic() + seconds
        while self.running() and time.monotonic() < deadline:
            time.sleep(0.005)
        texts = [[os.pread(file, 1 << 20, 0).decode(errors="replace") for file in two] for two in self._files]
        return [Result(self._codes.get(pid), *two) for pid, two in zip(self.pids, texts, strict=True)]

    def _run(self, rank: int) -> NoReturn:
        code = 1
        try:
            gc.freeze()  # A collection would write to every object, and so copy all pages.
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            for number, file in enumerate(self._files[rank], 1):
                os.dup2(file, number)
            sys.stdout, sys.stderr = (os.fdopen(number, "w", buffering=1, closefd=False) for number in (1, 2))
            self._hosts.enter(self._places[rank])
            os.environ.update(RANK=str(rank), WORLD_SIZE=str(len(self._places)))
            os.environ.update(MASTER_ADDR=self._hosts.address(self._places[0]), MASTER_PORT=str(self.port))
            self._body(rank)
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            try:
                self._end(code)
            finally:  # A rank must never return into its parent's program.
                os._exit(1)
