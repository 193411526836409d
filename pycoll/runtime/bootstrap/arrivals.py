"""Tracks which ranks of an MPI launcher have reached init(), and enforces a deadline while MPI is starting."""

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

_WARNING_INTERVAL = 10.0  # seconds between two warnings about ranks that have not come
_POLL_INTERVAL = 0.25  # seconds between two checks for dead ranks


class Arrivals:
    """Tracks which of the job's ranks on this host have reached init(), and whether one has timed out there.

    Each rank announces itself by the name of a Unix socket in Linux's abstract namespace, which disappears when the
    process exits.
    """

    def __init__(self, rank: int, size: int, here: int, job: str) -> None:
        """Announces to the host's other ranks that this rank has reached init().

        here: the number of ranks on this host. job: a name that no other job has.
        """
        self.rank, self.size = rank, size
        # A socket's name has at most 107 bytes, and the job's may be a long path.
        self._local_size, self._prefix = here, f"pycoll/{hashlib.sha256(os.fsencode(job)).hexdigest()[:32]}/"
        self._sockets: list[socket.socket] = []
        self._publish(str(rank))

    @staticmethod
    @functools.cache  # A second init() must reuse the same socket names.
    def from_environment() -> Arrivals | None:
        """Returns this rank's Arrivals, or None if the launcher's variables do not identify the job and the rank."""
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
            return None  # Without sockets or descriptors the deadline still holds, but late ranks are not named.

    def _publish(self, word: str) -> None:
        self._sockets.append(bind_local(f"{self._prefix}{word}"))

    def _published_names(self) -> list[str]:
        prefix = f"@{self._prefix}"
        try:
            names = [line.split(maxsplit=7)[-1] for line in Path("/proc/net/unix").read_text().splitlines()]
        except OSError:
            return [str(self.rank)]
        return [name.removeprefix(prefix) for name in names if name.startswith(prefix)]

    def present(self) -> set[int]:
        """Returns the world ranks on this host that have reached init()."""
        return {int(word) for word in self._published_names() if word.isdigit()}

    def missing(self) -> str:
        """Describes the late ranks: "rank 2, 3", "1 of the 4 ranks on host node7", or "a rank on another host"."""
        present = self.present()
        if late := self._local_size - len(present):
            if self._local_size == self.size:
                return "rank " + ", ".join(str(rank) for rank in range(self.size) if rank not in present)
            return f"{late} of the {self._local_size} ranks on host {socket.gethostname()}"
        return "a rank" if self._local_size == self.size else "a rank on another host"

    def give_up(self, missing: str) -> None:
        """Tells this host's other ranks that this rank has timed out waiting for the ranks that `missing` describes.

        It then sleeps briefly, so that they read this before they see this process exit.
        """
        # Ranks can give up at the same moment, so each takes a name of its own. A second init() finds its name taken.
        with suppress(OSError):
            self._publish(f"{self.rank} without {missing}"[:60])
        time.sleep(2 * _POLL_INTERVAL)

    def given_up(self) -> str:
        """Returns the ranks that were missing when another rank gave up, or "" if none has."""
        return next(filter(None, (word.partition(" without ")[2] for word in self._published_names())), "")


def meet[T](start: Callable[[], T], timeout: float) -> T:
    """Runs `start`, which blocks until all ranks have called it, on a thread with a deadline, and returns its result.

    Raises PeerFailed if a rank of this host dies meanwhile, and Timeout after `timeout` seconds; `start` then keeps
    running on its thread. If the program has initialized MPI below MPI_THREAD_MULTIPLE, `start` is called directly.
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
    begin = last_warning = time.monotonic()
    seen: set[int] = set()
    while not wait([outcome], _POLL_INTERVAL).done:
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
        if now - last_warning >= _WARNING_INTERVAL:
            last_warning = now
            log.warning("init: rank %d is waiting for %s", arrivals.rank, arrivals.missing())
    return outcome.result()
