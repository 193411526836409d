"""Ranks that meet at rank 0, without MPI and without torch.

Rank 0 listens until all have come; each of the others keeps one connection to it. In every round each sends its bytes,
and gets those of all. A rank that comes when the job is under way is redirected (membership/redirect_server.py).
"""

from __future__ import annotations

import queue
import struct
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import NoReturn

from .. import errors
from ..control.connection import Connection, Refused
from ..control.dial import dial
from ..control.server import Handler, Listener
from ..control.sockets import bind, is_loopback
from ..environment.job import Job
from ..environment.rank_state import State, note
from ..errors import Error, Timeout, TransportError
from ..key import Key, draw
from ..logger import log
from .redirect import Directions, UnderWay
from .rendezvous import Rendezvous

_PATIENCE = 10.0  # seconds between two warnings about ranks that have not come
_PAUSE = 0.02  # seconds between two attempts at the port
_LOOK = 0.2  # seconds after which a wait looks at the time


def listen_at(
    host: str, port: int, key: Key, handler: Handler, ended: Callable[[Connection], object] | None = None
) -> Listener:
    """Where ranks look for rank 0. Those of other machines may come by any interface. Raises OSError."""
    return Listener(
        bind(host if is_loopback(host) else "", port), "rendezvous", key, handler, ended=ended, shares_key=True
    )


class TcpRendezvous(Rendezvous):
    """Rank `job.rank` of `job.size`. timeout: seconds that a round may take.

    key: if it is unknown and the address is a loopback one, rank 0 draws it, and the ranks of its user learn it.
    """

    def __init__(self, job: Job, timeout: float, key: Key | None = None) -> None:
        self.rank, self.size = job.rank, job.size
        self._job, self._timeout, self._key = job, timeout, key or Key()
        self._connections: dict[int, Connection] = {}  # rank 0: of the others; else: the one to rank 0
        self._listener: Listener | None = None
        # Requests to rank 0, by name; the name "" says that the connection has ended.
        self._heard: queue.SimpleQueue[tuple[Connection, str, bytes]] = queue.SimpleQueue()
        self._begin = time.monotonic()
        note(State.BEGINNING)
        log.info("init: rank %d waits for the others", self.rank)
        if self.rank == 0:
            self._listener = self._listen(self._key)
        else:
            self._connections[0] = self._call(self._key)

    def __del__(self) -> None:
        if self._listener:
            self._listener.close()
        elif self._connections:
            self._connections[0].close()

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

    def _listen(self, key: Key) -> Listener:
        # The key counts only once all have come: a rank that was started again needs that of the job under way.
        own = draw("local") if key.kind == "unknown" and is_loopback(self._job.host) else key
        put = self._heard.put  # The listener must not keep this object alive.
        while True:
            try:
                return listen_at(
                    self._job.host, self._job.port, own, lambda *request: put(request), lambda it: put((it, "", b""))
                )
            except Error:
                raise
            except OSError as error:  # perhaps of a job that is about to end
                if time.monotonic() > self._begin + self._timeout:
                    raise TransportError(
                        f"init: rank 0 cannot listen at port {self._job.port} for the others: {error.strerror}"
                    ) from None
                time.sleep(_PAUSE)

    def _gather(self, mine: bytes) -> list[bytes]:
        assert self._listener
        gathered = {0: mine}
        warning = self._begin + _PATIENCE
        while len(gathered) < self.size:
            with suppress(queue.Empty):
                self._hear(*self._heard.get(timeout=_LOOK), gathered)
            if (now := time.monotonic()) > min(warning, self._begin + self._timeout) and len(gathered) < self.size:
                late = ", ".join(str(rank) for rank in range(self.size) if rank not in gathered)
                if now > self._begin + self._timeout:
                    self._fail(Timeout(f"init: rank {late} has not come within {self._timeout:g} s"))
                log.warning("init: rank 0 waits for rank %s", late)
                warning = now + _PATIENCE
        self._listener.stop_listening()  # The port is free for the next world, or for torch's store.
        self._key.adopt(self._listener.key)
        everything = [gathered[rank] for rank in range(self.size)]
        counts = struct.pack(f"!{self.size}I", *map(len, everything))
        answer = b"+" + zlib.compress(counts + b"".join(everything), 1)
        for connection in self._connections.values():
            connection.send(answer, self._left())
        return everything

    def _hear(self, connection: Connection, request: str, body: bytes, gathered: dict[int, bytes]) -> None:
        if request == "gather":
            self._admit(connection)
            gathered[connection.rank] = body
        elif request == "redirect":  # by a member of a job that is under way
            directions = Directions.unpack(body)
            if connection.size == self.size and directions and directions.are_for(0):
                self._end_with(body)
                raise UnderWay(directions, 0)
        elif self._connections.get(connection.rank) is connection:
            del self._connections[connection.rank]
            self._fail(TransportError(f"init: rank {connection.rank} ended before all had come"))

    def _admit(self, connection: Connection) -> None:
        rank = connection.rank
        if self._connections.get(rank) is connection:
            return
        if connection.size != self.size:
            sentence = f"init: rank {rank} was told of {connection.size} ranks, rank 0 of {self.size}"
            self._fail(TransportError(sentence), connection)
        if rank in self._connections or rank == 0:
            sentence = f"init: two processes were told that they are rank {rank}: {self._job.launcher} must count "
            self._fail(TransportError(f"{sentence}processes, not nodes"), connection)
        self._connections[rank] = connection

    def _fail(self, error: Error, *more: Connection) -> NoReturn:
        self._end_with(f"-{type(error).__name__} {error}".encode(), *more)
        raise error

    def _end_with(self, word: bytes, *more: Connection) -> None:
        """Tells all who have come, and frees the port."""
        assert self._listener
        self._listener.stop_listening()
        for connection in (*self._connections.values(), *more):
            with suppress(OSError):
                connection.send(word, 1)

    # ---- The others

    def _call(self, key: Key) -> Connection:
        place = f"{self._job.host}:{self._job.port}"
        while True:
            try:
                connection = dial([place], key, min(self._left(), _PATIENCE), caller=(self.rank, self.size))
                break
            except Refused as refusal:
                raise TransportError(f"init: rank {self.rank} was refused by rank 0 at {place}: {refusal}") from None
            except TimeoutError as why:
                if time.monotonic() >= self._begin + self._timeout:
                    raise Timeout(
                        f"init: rank {self.rank} found no rank 0 at {place} within {self._timeout:g} s: {why}"
                    ) from None
                log.warning("init: rank %d finds nobody at %s, where rank 0 is to listen: %s", self.rank, place, why)
        if connection.key is key and key.kind == "unknown" and is_loopback(self._job.host):
            connection.close()
            raise TransportError(
                f"init: rank {self.rank} found a job of another user at {place}, wanted one of its own user, or the "
                "same PYCOLL_SECRET on all ranks"
            )
        return connection

    def _ask(self, mine: bytes) -> list[bytes]:
        connection = self._connections[0]
        connection.request("gather", mine, self._left())
        try:
            answer = connection.receive(self._left() + 2)  # At its own deadline rank 0 says who is late.
        except TimeoutError:
            raise Timeout(f"init: rank 0 has not answered rank {self.rank} within {self._timeout:g} s") from None
        except ValueError as strange:
            raise TransportError(f"init: rank {self.rank} did not understand rank 0: {strange}") from None
        if directions := Directions.unpack(answer):
            raise UnderWay(directions, self.rank)
        if answer[:1] != b"+":
            name, _, sentence = answer[1:].decode().partition(" ")
            raise getattr(errors, name, TransportError)(sentence)
        if self._key.kind == "unknown":
            self._key.adopt(connection.key)
        everything = zlib.decompress(answer[1:])
        counts = struct.unpack_from(f"!{self.size}I", everything)
        ends = [4 * self.size]
        for count in counts:
            ends.append(ends[-1] + count)
        return [everything[begin:end] for begin, end in pairwise(ends)]
