"""Ranks that meet at rank 0, without MPI and without torch.

Rank 0 listens until all have come; each of the others keeps one connection to it. In every round each sends its bytes,
and gets those of all. A rank that comes when the job is under way is redirected (membership/redirect_server.py).
"""

from __future__ import annotations

import errno
import json
import queue
import resource
import struct
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from itertools import pairwise
from typing import NoReturn

from .. import errors
from ..control.connection import Connection, Refused
from ..control.dial import dial
from ..control.server import PATIENCE, Handler, Listener
from ..control.shared_port import announced_hosts, shared_port, shared_port_at
from ..control.sockets import allow_descriptors, bind, is_loopback
from ..environment.job import Job
from ..environment.ports import PortSettings
from ..environment.rank_state import State, note
from ..errors import Error, Timeout, TransportError
from ..key import Key, draw
from ..logger import log
from .applicants import DOUBT, Applicants, Identity
from .redirect import Directions, UnderWay
from .rendezvous import Rendezvous

_PATIENCE = 10.0  # seconds between two warnings about ranks that have not come
_PAUSE = 0.02  # seconds between two attempts at the port
_LOOK = 0.1  # seconds after which a wait looks at the time
_RIVAL = 1.0  # seconds for whoever has the port to answer a greeting, and between two attempts
_DESCRIPTORS, _SPARE = 4, 256  # for each rank, also its later connections; and for strangers and the program
_AGAIN = b"~"  # the answer to a rank of another job, which may have the port next
_HEARD = b"="  # before the first answer; without it, a connection that ends was to a job that had no use for it


def listen_at(
    job: Job,
    ports: PortSettings | None,
    key: Key,
    handler: Handler,
    ended: Callable[[Connection], object] | None = None,
) -> Listener:
    """Where ranks look for rank 0. Those of other machines may come by any interface. Raises OSError."""
    shared = (shared_port(ports) if job.inner else shared_port_at(ports, job.port)) if ports else None
    bound = shared.inner(job.inner) if shared else bind(job.host if is_loopback(job.host) else "", job.port)
    return Listener(bound, "rendezvous", key, handler, ended=ended, shares_key=True)


class TcpRendezvous(Rendezvous):
    """Rank `job.rank` of `job.size`. timeout: seconds that a round may take.

    key: if it is unknown and the address is a loopback one, rank 0 draws it, and the ranks of its user learn it.
    linger: seconds for which rank 0 listens at least, so that members on other machines can redirect it.
    """

    def __init__(
        self, job: Job, timeout: float, key: Key | None = None, ports: PortSettings | None = None, linger: float = 0
    ) -> None:
        self.rank, self.size = job.rank, job.size
        self._job, self._timeout, self._key, self._linger = (
            job,
            timeout,
            key or Key(),
            0 if is_loopback(job.host) else linger,
        )
        self._connections: dict[int, Connection] = {}  # rank 0: of the others; else: the one to rank 0
        self._listener: Listener | None = None
        # Requests to rank 0, by name; the name "" says that the connection has ended.
        self._heard: queue.SimpleQueue[tuple[Connection, str, bytes]] = queue.SimpleQueue()
        self._is_heard = False  # by rank 0
        self._identity = Identity.own(job)
        self._identities: dict[Connection, Identity] = {}
        # Rank 0 has them until the first round is complete.
        self._applicants: Applicants | None = Applicants(job, self._identity, min(DOUBT, timeout / 2))
        self._place = f"{job.host}:{job.port}" + f"/{job.inner}" * bool(job.inner)
        self._begin = time.monotonic()
        note(State.BEGINNING)
        log.info("init: rank %d waits for the others", self.rank)
        allow_descriptors(_DESCRIPTORS * self.size + _SPARE)
        if ports:
            announced_hosts(ports)
        if self.rank == job.root:
            self._listener = self._listen(self._key, ports)
        else:
            self._connections[0] = self._call(self._key)

    def close(self) -> None:
        """Whoever still waits for this rank hears that it has ended."""
        if self._listener:
            self._listener.close()
        elif self._connections:
            self._connections[0].close()

    __del__ = close

    def allgather(self, mine: bytes) -> list[bytes]:
        self._begin = time.monotonic()
        try:
            return self._gather(mine) if self._listener else self._ask(mine)
        except Error:  # a Timeout is an OSError as well
            raise
        except OSError as error:
            raise TransportError(f"init: rank {self.rank} lost the connection to the others: {error}") from None

    def _left(self) -> float:
        return max(self._begin + self._timeout - time.monotonic(), 0.001)

    def _is_late(self) -> bool:
        return time.monotonic() >= self._begin + self._timeout

    # ---- Rank 0

    def _listen(self, key: Key, ports: PortSettings | None) -> Listener:
        # The key counts only once all have come: a rank that was started again needs that of the job under way.
        own = draw("local") if key.kind == "unknown" and is_loopback(self._job.host) else key
        put = self._heard.put  # The listener must not keep this object alive.
        greeting, warning = 0.0, self._begin + _PATIENCE
        while True:
            try:
                return listen_at(self._job, ports, own, lambda *request: put(request), lambda it: put((it, "", b"")))
            except Error:
                raise
            except OSError as error:  # perhaps of a job that is about to end
                sentence = f"init: rank {self.rank} cannot listen at port {self._job.port} for the others: "
                sentence += error.strerror or str(error)
                if error.errno != errno.EADDRINUSE or self._is_late():
                    raise TransportError(sentence) from None
            if time.monotonic() > warning:
                log.warning("%s", sentence)
                warning = time.monotonic() + _PATIENCE
            if time.monotonic() > greeting:
                greeting = time.monotonic() + _RIVAL
                self._greet_rival(key)
            time.sleep(_PAUSE)

    def _greet_rival(self, key: Key) -> None:
        """Tells a rank 0 that has the port of this second job, and waits until it has its own ranks, or has ended."""
        answer = _AGAIN
        with suppress(OSError, ValueError), closing(self._dial(key, min(self._left(), _RIVAL), once=True)) as rival:
            rival.request("gather", b"", _RIVAL)
            while (word := rival.receive(self._left())) == _HEARD:
                pass
            answer = word
        if directions := Directions.unpack(answer):
            if directions.are_for(self.rank):
                raise UnderWay(directions, self.rank)
        elif answer != _AGAIN:
            raise _error_in(answer)

    def _gather(self, mine: bytes) -> list[bytes]:
        assert self._listener
        bodies: dict[Connection, bytes] = {}
        warning = self._begin + _PATIENCE
        try:
            while not self._is_complete(bodies):
                with suppress(queue.Empty):
                    self._hear(*self._heard.get(timeout=_LOOK), bodies)
                starves = self._listener.starved > PATIENCE + 1  # Strangers have been dropped by then.
                if (self._is_late() or starves) and self._heard.empty() and not self._is_complete(bodies):
                    raise self._lateness(bodies)
                if time.monotonic() > warning:
                    log.warning("init: rank %d waits for rank %s", self.rank, self._missing(bodies))
                    warning = time.monotonic() + _PATIENCE
        except UnderWay as under_way:
            self._fail(under_way, under_way.directions.pack())
        except Error as error:
            self._fail(error, f"-{type(error).__name__} {error}".encode())
        self._listener.stop_listening()  # The port is free for the next world, or for torch's store.
        if self._applicants:
            self._connections = self._applicants.ranks
            _send_to(self._applicants.waiting.keys() - self._connections.values(), _AGAIN)
            self._applicants = None
        self._key.adopt(self._listener.key)
        everything = [mine if rank == self.rank else bodies[self._connections[rank]] for rank in range(self.size)]
        counts = struct.pack(f"!{self.size}I", *map(len, everything))
        answer = b"+" + zlib.compress(counts + b"".join(everything), 1)
        for connection in self._connections.values():
            connection.send(answer, self._left())
        return everything

    def _is_complete(self, bodies: dict[Connection, bytes]) -> bool:
        if not self._applicants:
            return len(bodies) == self.size - 1
        lingers = time.monotonic() < self._begin + min(self._linger, self._timeout / 2)
        return self._heard.empty() and not lingers and self._applicants.are_complete()

    def _hear(self, connection: Connection, request: str, body: bytes, bodies: dict[Connection, bytes]) -> None:
        is_rank = self._connections.get(connection.rank) is connection
        if request == "identify":
            with suppress(ValueError, TypeError):
                self._identities[connection] = Identity(*json.loads(body))
        elif request == "gather" and is_rank:
            bodies[connection] = body
        elif request == "gather":
            identity = self._identities.pop(connection, None)
            if self._applicants and identity and not self._identity.excludes(identity):
                bodies[connection] = body
                _send_to([connection], _HEARD)
                self._applicants.add(connection, identity)
            else:
                _send_to([connection], _AGAIN)
        elif request == "redirect":  # by a member of a job that is under way
            directions = Directions.unpack(body)
            if self._applicants and connection.size == self.size and directions and directions.are_for(0):
                raise UnderWay(directions, 0)
        elif is_rank or (self._applicants and self._applicants.remove(connection)):
            raise TransportError(f"init: rank {connection.rank} ended before all had come")

    def _missing(self, bodies: dict[Connection, bytes]) -> str:
        ranks = self._applicants.ranks if self._applicants else self._connections
        return ", ".join(str(rank) for rank in range(self.size) if rank != self.rank and ranks.get(rank) not in bodies)

    def _lateness(self, bodies: dict[Connection, bytes]) -> Error:
        assert self._listener
        if self._listener.starved:
            return TransportError(
                f"init: rank {self.rank} cannot accept all {self.size} ranks: Too many open files; it may have "
                f"{resource.getrlimit(resource.RLIMIT_NOFILE)[0]} descriptors, wanted a higher `ulimit -Hn`"
            )
        if missing := self._missing(bodies):
            return Timeout(f"init: rank {missing} has not come within {self._timeout:g} s")
        return Timeout(
            f"init: rank 0 could not tell within {self._timeout:g} s whether all ranks at port {self._job.port} are of "
            "one job; wanted the same PYCOLL_JOB_ID on them"
        )

    def _fail(self, error: Error, word: bytes) -> NoReturn:
        """Tells all who have come, and frees the port."""
        assert self._listener
        self._listener.stop_listening()
        callers = set(self._applicants.waiting if self._applicants else self._connections.values())
        if isinstance(error, Timeout):  # A second job that waits for the port has its own time.
            _send_to(rivals := {each for each in callers if each.rank == self.rank}, _AGAIN)
            callers -= rivals
        _send_to(callers, word)
        raise error

    # ---- The others

    def _dial(self, key: Key, seconds: float, *, once: bool = False) -> Connection:
        connection = dial([self._place], key, seconds, caller=(self.rank, self.size), once=once)
        with suppress(OSError):  # The next request finds that out as well.
            connection.request("identify", self._identity.pack(), seconds)
        return connection

    def _call(self, key: Key) -> Connection:
        place, root = self._place, f"rank {self._job.root}"
        while True:
            try:
                connection = self._dial(key, min(self._left(), _PATIENCE))
                break
            except Refused as refusal:
                raise TransportError(f"init: rank {self.rank} was refused by {root} at {place}: {refusal}") from None
            except TimeoutError as why:
                if self._is_late():
                    raise Timeout(
                        f"init: rank {self.rank} found no {root} at {place} within {self._timeout:g} s: {why}"
                    ) from None
                log.warning("init: rank %d finds nobody at %s, where %s is to listen: %s", self.rank, place, root, why)
            except OSError as error:
                raise TransportError(f"init: rank {self.rank} cannot call {root} at {place}: {error}") from None
        if connection.key is key and key.kind == "unknown" and is_loopback(self._job.host):
            connection.close()
            raise TransportError(
                f"init: rank {self.rank} found a job of another user at {place}, wanted one of its own user, or the "
                "same PYCOLL_SECRET on all ranks"
            )
        return connection

    def _answer_to(self, mine: bytes) -> bytes:
        connection = self._connections[0]
        try:
            connection.request("gather", mine, self._left())
            # At its own deadline rank 0 says who is late.
            while (answer := connection.receive(self._left() + 2)) == _HEARD:
                self._is_heard = True
            self._is_heard &= answer != _AGAIN
            return answer
        except ConnectionError:
            if self._is_heard:
                raise
            return _AGAIN
        except TimeoutError:
            raise Timeout(
                f"init: rank {self._job.root} has not answered rank {self.rank} within {self._timeout:g} s"
            ) from None
        except ValueError as strange:
            raise TransportError(f"init: rank {self.rank} did not understand rank 0: {strange}") from None

    def _ask(self, mine: bytes) -> list[bytes]:
        while (answer := self._answer_to(mine)) == _AGAIN:
            self._connections[0].close()
            if self._left() < 3 * _LOOK:
                raise Timeout(
                    f"init: rank {self.rank} found only rank 0 of another job at {self._place} within "
                    f"{self._timeout:g} s; wanted a port for each job, and the same PYCOLL_JOB_ID on its ranks"
                )
            time.sleep(_LOOK)
            self._connections[0] = self._call(self._key)
        if directions := Directions.unpack(answer):
            raise UnderWay(directions, self.rank)
        if answer[:1] != b"+":
            raise _error_in(answer)
        if self._key.kind == "unknown":
            self._key.adopt(self._connections[0].key)
        everything = zlib.decompress(answer[1:])
        counts = struct.unpack_from(f"!{self.size}I", everything)
        ends = [4 * self.size]
        for count in counts:
            ends.append(ends[-1] + count)
        return [everything[begin:end] for begin, end in pairwise(ends)]


def _send_to(connections: Iterable[Connection], word: bytes) -> None:
    for connection in connections:
        with suppress(OSError):
            connection.send(word, 1)


def _error_in(answer: bytes) -> Error:
    name, _, sentence = answer[1:].decode().partition(" ")
    return getattr(errors, name, TransportError)(sentence)
