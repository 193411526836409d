"""Ranks that meet at rank 0, without MPI and without torch.

Rank 0 listens until all have come; each of the others keeps one connection to it. In every round each sends its bytes,
and gets those of all, as messages of control/connection.py. A rank that comes when the job is under way gets directions
instead (signpost.py).
"""

from __future__ import annotations

import selectors
import socket
import struct
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Any, NoReturn

from .. import errors
from ..control.connection import Line
from ..environment.job import Job
from ..environment.rank_state import State, note
from ..errors import Error, Timeout, TransportError
from ..logger import log
from .redirect import Directions, UnderWay
from .rendezvous import Rendezvous

_PATIENCE = 10.0  # seconds between two warnings about ranks that have not come
_GREETING_SECONDS = 5.0  # that a stranger may be silent
_PAUSE = 0.02  # seconds between two attempts to reach rank 0, at most
_LOOK = 0.2  # seconds after which a wait looks at the time


def listen_at(host: str, port: int) -> socket.socket:
    """Where ranks look for rank 0. Raises OSError."""
    local = {"localhost": "127.0.0.1"}.get(host, host)
    options: dict[str, Any] = {"backlog": 4096}
    if local not in ("127.0.0.1", "::1"):  # others come by any interface
        local = ""
        options["dualstack_ipv6"] = socket.has_dualstack_ipv6()
    if ":" in local or options.get("dualstack_ipv6"):
        options["family"] = socket.AF_INET6
    return socket.create_server((local, port), **options)


class TcpRendezvous(Rendezvous):
    """Rank `job.rank` of `job.size`. timeout: seconds that a round may take. secret: that all ranks know, or ""."""

    def __init__(self, job: Job, timeout: float, secret: str = "") -> None:
        self.rank, self.size, self._secret = job.rank, job.size, secret
        self._job, self._timeout = job, timeout
        self._lines: dict[int, Line] = {}  # rank 0: of the others; else: the one to rank 0
        self._listener: socket.socket | None = None
        self._begin = time.monotonic()
        note(State.BEGINNING)
        log.info("init: rank %d waits for the others", self.rank)
        if self.rank == 0:
            self._listener = self._listen()
        else:
            self._lines[0] = self._call()

    def __del__(self) -> None:
        for each in (self._listener, *(line.socket for line in getattr(self, "_lines", {}).values())):
            if each:
                each.close()

    def allgather(self, mine: bytes) -> list[bytes]:
        self._begin = time.monotonic()
        try:
            return self._gather(mine) if self.rank == 0 else self._ask(mine)
        except Error:  # a Timeout is an OSError as well
            raise
        except OSError as error:
            raise TransportError(f"init: rank {self.rank} lost the connection to the others: {error}") from None

    def _left(self) -> float:
        return max(self._begin + self._timeout - time.monotonic(), 0.001)

    # ---- Rank 0

    def _listen(self) -> socket.socket:
        while True:
            try:
                listener = listen_at(self._job.host, self._job.port)
                listener.setblocking(False)
                return listener
            except OSError as error:  # perhaps of a job that is about to end
                if time.monotonic() > self._begin + self._timeout:
                    raise TransportError(
                        f"init: rank 0 cannot listen at port {self._job.port} for the others: {error.strerror}"
                    ) from None
                time.sleep(_PAUSE)

    def _gather(self, mine: bytes) -> list[bytes]:
        gathered = {0: mine}
        warning = self._begin + _PATIENCE
        with selectors.DefaultSelector() as selector:
            for line in self._lines.values():
                selector.register(line.socket, selectors.EVENT_READ, line)
            if self._listener:
                selector.register(self._listener, selectors.EVENT_READ, None)
            for line in list(self._lines.values()):  # what came before others did
                self._read(line, gathered)
            while len(gathered) < self.size:
                for key, _ in selector.select(_LOOK):
                    if key.data is None:
                        self._accept(selector)
                    elif not self._hear(key.data, gathered):
                        selector.unregister(key.data.socket)
                        key.data.socket.close()
                now = time.monotonic()
                late = ", ".join(str(rank) for rank in range(self.size) if rank not in gathered)
                if late and now > self._begin + self._timeout:
                    self._fail(Timeout(f"init: rank {late} has not come within {self._timeout:g} s"))
                if late and now > warning:
                    log.warning("init: rank 0 waits for rank %s", late)
                    warning = now + _PATIENCE
        if self._listener:  # the port is free for the next world, or for torch's store
            self._listener.close()
            self._listener = None
        everything = [gathered[rank] for rank in range(self.size)]
        counts = struct.pack(f"!{self.size}I", *map(len, everything))
        answer = b"+" + zlib.compress(counts + b"".join(everything), 1)
        for line in self._lines.values():
            line.send(answer, self._left())
        return everything

    def _accept(self, selector: selectors.BaseSelector) -> None:
        assert self._listener
        try:
            connection, _ = self._listener.accept()
        except OSError:
            return
        selector.register(connection, selectors.EVENT_READ, Line(connection, self._secret))

    def _hear(self, line: Line, gathered: dict[int, bytes]) -> bool:
        """False if the connection is over, or was never one of ours. Raises if it is of a rank that has come."""
        with suppress(OSError):
            if line.fill():
                return self._read(line, gathered)
        if self._lines.get(line.rank) is line:
            del self._lines[line.rank]
            self._fail(TransportError(f"init: rank {line.rank} ended before all had come"))
        return False

    def _read(self, line: Line, gathered: dict[int, bytes]) -> bool:
        try:
            if not line.is_greeted():
                return time.monotonic() < line.opened + _GREETING_SECONDS
        except ValueError:
            return False
        try:
            message = line.message()
        except ValueError as strange:
            log.warning("init: rank 0 refused somebody who says to be rank %d: %s", line.rank, strange)
            line.rank = -1
            return False
        if message is not None and line.rank == line.size:  # a member of a job that is under way
            directions = Directions.unpack(message)
            if line.size == self.size and directions and directions.are_for(0):
                self._end_with(message)
                raise UnderWay(directions, 0)
            return False
        if message is not None:
            self._admit(line)
            gathered[line.rank] = message
        return True

    def _admit(self, line: Line) -> None:
        """Once it has shown that it knows the secret."""
        if self._lines.get(line.rank) is line:
            return
        if line.size != self.size:
            self._fail(
                TransportError(f"init: rank {line.rank} was told of {line.size} ranks, rank 0 of {self.size}"), line
            )
        if line.rank in self._lines or line.rank == 0:
            self._fail(
                TransportError(
                    f"init: two processes were told that they are rank {line.rank}: {self._job.launcher} must count "
                    "processes, not nodes"
                ),
                line,
            )
        self._lines[line.rank] = line

    def _fail(self, error: Error, *more: Line) -> NoReturn:
        self._end_with(f"-{type(error).__name__} {error}".encode(), *more)
        raise error

    def _end_with(self, word: bytes, *more: Line) -> None:
        """Tells all who have come, and frees the port."""
        if self._listener:
            self._listener.close()
        for line in (*self._lines.values(), *more):
            with suppress(OSError):
                line.send(word, 1)

    # ---- The others

    def _call(self) -> Line:
        why = "it does not answer"
        warning = self._begin + _PATIENCE
        place = f"{self._job.host}:{self._job.port}"
        while time.monotonic() < self._begin + self._timeout:
            try:
                connection = socket.create_connection((self._job.host, self._job.port), min(self._left(), 5))
                line = Line(connection, self._secret)
                line.greet(self.rank, self.size, partial(self._wait, line))
                return line
            except OSError as error:
                why = error.strerror or str(error)
            if time.monotonic() > warning:
                log.warning("init: rank %d finds nobody at %s, where rank 0 is to listen: %s", self.rank, place, why)
                warning = time.monotonic() + _PATIENCE
            time.sleep(min(_PAUSE, time.monotonic() - self._begin))  # rank 0 is often about to listen
        raise Timeout(f"init: rank {self.rank} found no rank 0 at {place} within {self._timeout:g} s: {why}")

    def _ask(self, mine: bytes) -> list[bytes]:
        line = self._lines[0]
        line.send(mine, self._left())
        try:
            answer = self._wait(line, line.message)
        except ValueError as strange:
            raise TransportError(f"init: rank {self.rank} did not understand rank 0: {strange}") from None
        if directions := Directions.unpack(answer):
            raise UnderWay(directions, self.rank)
        if answer[:1] != b"+":
            name, _, sentence = answer[1:].decode().partition(" ")
            raise getattr(errors, name, TransportError)(sentence)
        everything = zlib.decompress(answer[1:])
        counts = struct.unpack_from(f"!{self.size}I", everything)
        ends = [4 * self.size]
        for count in counts:
            ends.append(ends[-1] + count)
        return [everything[begin:end] for begin, end in pairwise(ends)]

    def _wait(self, line: Line, ready: Callable[[], bytes | None]) -> bytes:
        """Until there is something; rank 0 says at its deadline who is late, a little later than this one's."""
        line.socket.settimeout(_LOOK)
        while (found := ready()) is None:
            if time.monotonic() > self._begin + self._timeout + 2:
                raise Timeout(f"init: rank 0 has not answered rank {self.rank} within {self._timeout:g} s")
            try:
                if not line.fill():
                    raise ConnectionResetError("rank 0 has ended")
            except TimeoutError:
                continue
        return found
