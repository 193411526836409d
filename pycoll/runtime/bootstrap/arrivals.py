"""Ranks that MPI's launcher has started, before MPI can tell anything: who has come to init(), and a deadline."""

import functools
import hashlib
import os
import socket
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path

from ... import _core
from ...base.logger import log
from ...base.threads import start_thread
from ...errors import PeerFailed, Timeout
from ..control.sockets import bind_local
from ..environment import launcher

_PATIENCE = 10.0  # seconds between two warnings about ranks that have not come
_LOOK = 0.25  # seconds between two looks at who has died


class Arrivals:
    """The ranks of this job that have come to init() on this host, and whether one has given up.

    Each holds a socket whose name says so, in Linux's abstract namespace: the name goes when the process does.
    """

    def __init__(self, rank: int, size: int, here: int, job: str) -> None:
        """rank of size; `here` of them are on this host; job: a name that no other job has."""
        self.rank, self.size = rank, size
        # A socket's name has at most 107 bytes, and the job's may be a long path.
        self._here, self._prefix = here, f"pycoll/{hashlib.sha256(os.fsencode(job)).hexdigest()[:32]}/"
        self._sockets: list[socket.socket] = []
        self._show(str(rank))

    @staticmethod
    @functools.cache  # a second init() finds the same names
    def from_environment() -> Arrivals | None:
        """None where the launcher does not say who is who."""
        env = os.environ
        job = env.get("PYCOLL_RUN_DIR") or env.get("PMIX_NAMESPACE")
        rank = env.get("OMPI_COMM_WORLD_RANK") or env.get("PMI_RANK") or env.get("PMIX_RANK")
        size = env.get("OMPI_COMM_WORLD_SIZE") or env.get("PMI_SIZE")
        here = env.get("OMPI_COMM_WORLD_LOCAL_SIZE") or env.get("MPI_LOCALNRANKS")
        if not (job and rank and size and here):
            return None
        try:
            return Arrivals(int(rank), int(size), int(here), job)
        except OSError, ValueError:
            return None  # no such sockets, or out of descriptors: a deadline without names

    def _show(self, word: str) -> None:
        self._sockets.append(bind_local(f"{self._prefix}{word}"))

    def _words(self) -> list[str]:
        prefix = f"@{self._prefix}"
        try:
            names = [line.split(maxsplit=7)[-1] for line in Path("/proc/net/unix").read_text().splitlines()]
        except OSError:
            return [str(self.rank)]
        return [name.removeprefix(prefix) for name in names if name.startswith(prefix)]

    def present(self) -> set[int]:
        """World ranks."""
        return {int(word) for word in self._words() if word.isdigit()}

    def missing(self) -> str:
        """Who has not come: "rank 2, 3", "1 of the 4 ranks on host node7", or "a rank on another host"."""
        present = self.present()
        if late := self._here - len(present):
            if self._here == self.size:
                return "rank " + ", ".join(str(rank) for rank in range(self.size) if rank not in present)
            return f"{late} of the {self._here} ranks on host {socket.gethostname()}"
        return "a rank" if self._here == self.size else "a rank on another host"

    def give_up(self, missing: str) -> None:
        """Tells the others, before they see this process go."""
        # Ranks can give up at the same moment, so each takes a name of its own. A second init() finds its name taken.
        with suppress(OSError):
            self._show(f"{self.rank} without {missing}"[:60])
        time.sleep(2 * _LOOK)

    def given_up(self) -> str:
        """Who was missing when another rank gave up; "" if none has."""
        return next(filter(None, (word.partition(" without ")[2] for word in self._words())), "")


def meet[T](start: Callable[[], T], timeout: float) -> T:
    """What `start` returns, which waits for all ranks.

    Raises PeerFailed if one of this host dies meanwhile, and Timeout after `timeout` seconds; `start` is then left to
    its thread.
    """
    arrivals = Arrivals.from_environment()
    if launcher.is_single_threaded(launcher.load_mpi()):
        return start()  # MPI_Init has returned, and all later waits have their own deadlines.
    outcome: Future[T] = Future()
    gpu = _core.CudaContext()

    def run() -> None:
        try:
            gpu.enter()  # MPI is to start with the GPU that the program has selected.
            outcome.set_result(start())
        except BaseException as error:
            outcome.set_exception(error)

    start_thread("init", run)
    log.info("init: waiting for the other ranks")
    begin = said = time.monotonic()
    seen: set[int] = set()
    while not wait([outcome], _LOOK).done:
        now = time.monotonic()
        if arrivals is None:
            if now - begin >= timeout:
                raise Timeout(f"init: not all ranks arrived within {timeout:g} s")
            continue
        if missing := arrivals.given_up():
            raise Timeout(f"init: {missing} did not arrive within {timeout:g} s")
        present = arrivals.present()
        if dead := seen - present:
            host = socket.gethostname()
            raise PeerFailed(f"init: rank {min(dead)} on host {host} exited or was killed", min(dead), host, "")
        seen = present
        if now - begin >= timeout:
            missing = arrivals.missing()
            arrivals.give_up(missing)
            raise Timeout(f"init: {missing} did not arrive within {timeout:g} s")
        if now - said >= _PATIENCE:
            said = now
            log.warning("init: rank %d is waiting for %s", arrivals.rank, arrivals.missing())
    return outcome.result()
