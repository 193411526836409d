"""Ranks that meet at rank 0, without MPI and without torch.

Rank 0 listens until all have come; each of the others keeps one connection to it. In every round each sends its bytes,
and gets those of all. A rank that comes when the job is under way is redirected (membership/redirect_server.py).

In a job of more than 16 ranks, rank 0 keeps a few. It takes the first round's bytes from each of the others, names a
parent (placement.py), and hangs up when the rank is there. All else goes by that tree (tree.py).
"""

import errno
import json
import queue
import resource
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import NoReturn

from ...base.logger import log
from ...errors import Error, Timeout, TransportError
from ..control.connection import Connection, Refused
from ..control.dial import dial
from ..control.route import LISTENER_REMEDIES
from ..control.server import PATIENCE, Handler, Listener
from ..control.shared_port import announced_hosts, shared_port, shared_port_at
from ..control.sockets import bind, is_loopback
from ..environment.job import Job
from ..environment.ports import PortSettings
from ..environment.rank_state import State, note
from ..security.key import Key, draw, user_key
from .answers import AGAIN, HEARD, PARENT, error_in, has_ended, pack_all, pack_error, send_to, unpack_all
from .applicants import DOUBT, Applicants, Identity
from .placement import Offer, Parent, Placement
from .redirect import Directions, UnderWay
from .rendezvous import FEW, Rendezvous, listed
from .tcp_link import make_room, network_namespace
from .tree import GRACE, Tree

_PATIENCE = 10.0  # seconds between two warnings about ranks that have not come
_QUEUE = 0.05  # seconds that a caller may have to wait for each rank before it, where they share a few cores
_PAUSE = 0.02  # seconds between two attempts at the port
_LOOK = 0.1  # seconds after which a wait looks at the time
_RIVAL = 1.0  # seconds for whoever has the port to answer a greeting, and between two attempts
_OTHER_KEY = 10.0  # seconds without an arrival after which a refused rank is taken to be one of the missing
_MOVING = 32  # ranks on the way to their parents, at which rank 0 accepts no more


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

    key: if it is unknown, rank 0 draws it for a loopback address, and else takes the user's, or none if it does not
    encrypt. The ranks of its user on its machine learn it.
    linger: seconds for which rank 0 listens at least, so that members on other machines can redirect it.
    fallbacks: as dial() takes them, for rank 0's listener.
    """

    proves_key = True

    def __init__(
        self,
        job: Job,
        timeout: float,
        key: Key | None = None,
        ports: PortSettings | None = None,
        linger: float = 0,
        *,
        fallbacks: Sequence[str] = (),
    ) -> None:
        self.rank, self.size, self.hosts, self._fallbacks = job.rank, job.size, [job.host], fallbacks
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
        self._ports, self._progress = ports, time.monotonic()  # when a rank last made room for another
        self._node = (network_namespace() or socket.gethostname()) if self.size > FEW else ""
        self._placement = Placement(self._node)
        self._offers: dict[Connection, Offer] = {}
        self._gone: set[Connection] = set()  # to their parents
        self._tree: Tree | None = None  # At rank 0 it begins with the second round.
        self._place = f"{job.host}:{job.port}" + f"/{job.inner}" * bool(job.inner)
        self._begin = time.monotonic()
        note(State.BEGINNING)
        log.info("init: rank %d is waiting for the other ranks", self.rank)
        make_room(self.size)
        if ports:
            announced_hosts(ports)
        if self.rank == job.root:
            self._listener = self._listen(self._key, ports)
        else:
            self._connections[0] = self._call(self._key)

    def close(self) -> None:
        """Whoever still waits for this rank hears that it has ended."""
        if self._tree:
            self._tree.close()
        if self._listener:
            self._listener.close()
        elif self._connections:
            self._connections[0].close()

    __del__ = close

    def allgather(self, mine: bytes) -> list[bytes]:
        self._begin = time.monotonic()
        if self._tree:
            return self._tree.allgather(mine)
        try:
            return self._gather(mine) if self._listener else self._ask(mine)
        except Error:  # a Timeout is an OSError as well
            raise
        except OSError as error:
            raise TransportError(f"init: rank {self.rank} lost the connection to the other ranks: {error}") from None

    def _left(self) -> float:
        return max(self._begin + self._timeout - time.monotonic(), 0.001)

    def _is_late(self) -> bool:
        return time.monotonic() >= self._begin + self._timeout

    # ---- Rank 0

    def _listen(self, key: Key, ports: PortSettings | None) -> Listener:
        if key.guard and (objection := key.guard.objection()):  # The others would leave, and it would wait in vain.
            raise TransportError(f"init: rank {self.rank} cannot be a member: {objection}")
        # The key counts only once all have come: a rank that was started again needs that of the job under way.
        own = key
        if key.kind == "unknown" and (key.encrypts or is_loopback(self._job.host)):
            own = key.with_secret_of(draw("local") if is_loopback(self._job.host) else user_key())
        put = self._heard.put  # The listener must not keep this object alive.
        greeting, warning = 0.0, self._begin + _PATIENCE
        while True:
            try:
                return listen_at(self._job, ports, own, lambda *request: put(request), lambda it: put((it, "", b"")))
            except Error:
                raise
            except OSError as error:  # perhaps of a job that is about to end
                sentence = f"init: rank {self.rank} cannot listen on port {self._job.port} for the rendezvous: "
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
        answer = AGAIN
        with suppress(OSError, ValueError), closing(self._dial(key, min(self._left(), _RIVAL), once=True)) as rival:
            rival.request("gather", b"", _RIVAL)
            while (word := rival.receive(self._left())) == HEARD:
                pass
            answer = word
        if directions := Directions.unpack(answer):
            if directions.are_for(self.rank):
                raise UnderWay(directions, self.rank)
        elif answer != AGAIN:
            raise error_in(answer)

    def _gather(self, mine: bytes) -> list[bytes]:
        assert self._listener
        bodies: dict[Connection, bytes] = {}
        warning, heard = self._begin + _PATIENCE, self._begin
        try:
            while not self._is_complete(bodies):
                with suppress(queue.Empty):
                    self._hear(*self._heard.get(timeout=_LOOK), bodies)
                    heard = time.monotonic()
                self._want_no_refused_rank(bodies, heard)
                self._listener.set_accepting(len(self._placement.moving) < _MOVING)
                # Strangers have been dropped by then.
                starves = min(self._listener.starved, time.monotonic() - self._progress) > PATIENCE + 1
                if (self._is_late() or starves) and self._heard.empty() and not self._is_complete(bodies):
                    raise self._lateness(bodies)
                if time.monotonic() > warning:
                    log.warning("init: rank %d is waiting for rank %s", self.rank, self._missing(bodies))
                    warning = time.monotonic() + _PATIENCE
        except UnderWay as under_way:
            self._fail(under_way, under_way.directions.pack())
        except Error as error:
            self._fail(error, pack_error(error))
        self._listener.stop_listening()  # The port is free for the next world, or for torch's store.
        if self._applicants:
            self._connections = self._applicants.ranks
            send_to(self._applicants.waiting.keys() - self._connections.values() - self._gone, AGAIN)
            self._applicants = None
            self._key.adopt(self._listener.key)
        everything = [mine if rank == self.rank else bodies[self._connections[rank]] for rank in range(self.size)]
        answer = pack_all(everything)
        if self.size > FEW:
            self._tree = Tree(self._job, self._timeout)
            self._tree.children = [each for each in self._connections.values() if each not in self._gone]
            for child in self._tree.children:
                self._listener.release(child)
            self._tree.pass_down(answer, self._begin + self._timeout)
        else:
            for connection in self._connections.values():
                connection.send(answer, self._left())
        return everything

    def _want_no_refused_rank(self, bodies: dict[Connection, bytes], heard: float) -> None:
        """A refused rank has ended, so its job cannot begin. With identities, callers of other jobs are expected."""
        assert self._listener
        if not (self._applicants and self._listener.refused_rank) or (self._key.guard and self._key.guard.folder):
            return
        when, why = self._listener.refused_rank
        if time.monotonic() > max(when, heard) + _OTHER_KEY and (missing := self._missing(bodies)):
            raise TransportError(f"init: rank {missing} did not arrive, and a caller was refused: {why}")

    def _is_complete(self, bodies: dict[Connection, bytes]) -> bool:
        if not self._applicants:
            return len(bodies) == self.size - 1
        lingers = time.monotonic() < self._begin + min(self._linger, self._timeout / 2)
        if lingers or not self._heard.empty() or any(map(self._applicants.counts, self._placement.moving)):
            return False
        return self._applicants.are_complete()

    def _hear(self, connection: Connection, request: str, body: bytes, bodies: dict[Connection, bytes]) -> None:
        is_rank = self._connections.get(connection.rank) is connection
        if request == "identify":
            with suppress(ValueError, TypeError):
                self._identities[connection] = Identity(*json.loads(body))
        elif request == "offer":
            with suppress(ValueError, TypeError):
                self._offers[connection] = Offer(*json.loads(body))
        elif request == "gather" and is_rank:
            bodies[connection] = body
        elif request == "gather":
            identity, offer = self._identities.pop(connection, None), self._offers.pop(connection, None)
            if self._applicants and identity and not self._identity.excludes(identity):
                bodies[connection] = body
                self._register(connection, identity, offer)
            else:
                send_to([connection], AGAIN)
        elif request == "redirect":  # by a member of a job that is under way
            directions = Directions.unpack(body)
            if self._applicants and connection.size == self.size and directions and directions.are_for(0):
                raise UnderWay(directions, 0)
        elif request == "placed":
            self._note_placed(connection, has_parent=bool(body))
        elif request == "ended":
            with suppress(ValueError, TypeError, LookupError):
                self._note_end(self._placement.registered[json.loads(body)[1]])
        elif not request and connection not in self._gone:
            self._note_end(connection)

    def _register(self, connection: Connection, identity: Identity, offer: Offer | None) -> None:
        assert self._applicants
        if not offer or self.size <= FEW or connection.rank == self.rank:
            send_to([connection], HEARD)
            self._applicants.add(connection, identity)
            return
        self._applicants.add(connection, identity)
        parent = self._placement.place(connection, offer, self._applicants.is_sure(connection))
        send_to([connection], PARENT + parent.pack() if parent else HEARD)

    def _note_placed(self, connection: Connection, has_parent: bool) -> None:
        """A rank that could not call its parent stays here."""
        assert self._listener
        if has_parent and connection in self._placement.moving:
            self._gone.add(connection)
            self._listener.hang_up(connection)
            self._progress = time.monotonic()
        self._placement.moving.discard(connection)

    def _note_end(self, connection: Connection) -> None:
        self._placement.moving.discard(connection)
        is_rank = self._connections.get(connection.rank) is connection
        if is_rank or (self._applicants and self._applicants.remove(connection)):
            raise has_ended(connection.rank)

    def _missing(self, bodies: dict[Connection, bytes]) -> str:
        ranks = self._applicants.ranks if self._applicants else self._connections
        there = bodies.keys() - self._placement.moving
        return listed(rank for rank in range(self.size) if rank != self.rank and ranks.get(rank) not in there)

    def _lateness(self, bodies: dict[Connection, bytes]) -> Error:
        assert self._listener
        if self._listener.starved:
            return TransportError(
                f"init: rank {self.rank} cannot accept all {self.size} ranks: Too many open files; its limit is "
                f"{resource.getrlimit(resource.RLIMIT_NOFILE)[0]} descriptors, wanted a higher `ulimit -Hn`"
            )
        if missing := self._missing(bodies):
            refusal = f"; a connection was refused: {self._listener.refusal}" if self._listener.refusal else ""
            return Timeout(f"init: rank {missing} did not arrive within {self._timeout:g} s{refusal}")
        return Timeout(
            f"init: rank 0 could not tell within {self._timeout:g} s whether all ranks at port {self._job.port} "
            "belong to one job; wanted the same PYCOLL_JOB_ID on them"
        )

    def _fail(self, error: Error, word: bytes) -> NoReturn:
        """Tells all who have come, and frees the port."""
        assert self._listener
        self._listener.stop_listening()
        callers = set(self._applicants.waiting if self._applicants else self._connections.values()) - self._gone
        if isinstance(error, Timeout):  # A second job that waits for the port has its own time.
            send_to(rivals := {each for each in callers if each.rank == self.rank}, AGAIN)
            callers -= rivals
        send_to(callers, word)
        raise error

    # ---- The others

    def _dial(self, key: Key, seconds: float, *, once: bool = False) -> Connection:
        caller = self.rank, self.size
        connection = dial([self._place], key, seconds, caller=caller, once=once, fallbacks=self._fallbacks)
        with suppress(OSError):  # The next request finds that out as well.
            if self.size > FEW and not once:  # Rank 0 is woken once for all that this rank says at first.
                connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
            connection.request("identify", self._identity.pack(), seconds)
        return connection

    def _call(self, key: Key) -> Connection:
        place, root = self._place, f"rank {self._job.root}"
        while True:
            try:
                connection = self._dial(key, min(self._left(), max(_PATIENCE, _QUEUE * self.size)))
                break
            except Refused as refusal:
                raise TransportError(f"init: rank {self.rank} was refused by {root} at {place}: {refusal}") from None
            except TimeoutError as error:
                why = str(error) + f"; {LISTENER_REMEDIES}" * (not is_loopback(self._job.host))
                if self._is_late():
                    raise Timeout(
                        f"init: rank {self.rank} could not connect to {root} at {place} within {self._timeout:g} s: "
                        f"{why}"
                    ) from None
                log.warning(
                    "init: rank %d cannot connect to %s, where %s should be listening: %s", self.rank, place, root, why
                )
            except OSError as error:
                raise TransportError(f"init: rank {self.rank} cannot connect to {root} at {place}: {error}") from None
        if connection.key is key and key.kind == "unknown" and is_loopback(self._job.host):  # It has no key.
            connection.close()
            raise TransportError(
                f"init: rank {self.rank} found a job of another user at {place}, wanted one of its own user, or the "
                "same PYCOLL_SECRET on all ranks"
            )
        return connection

    def _answer_to(self, mine: bytes) -> bytes:
        connection = self._connections[0]
        try:
            if self.size > FEW:
                self._tree = Tree(self._job, self._timeout)
                offer = self._tree.offer(connection, self._node, self._ports)
                connection.request("offer", json.dumps(offer).encode(), self._left())
            connection.request("gather", mine, self._left())
            if self._tree:
                connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
            # At its own deadline rank 0 says who is late.
            while (answer := connection.receive(self._left() + GRACE)) == HEARD or answer.startswith(PARENT):
                self._is_heard = True
                if self._tree:
                    answer = self._answer_by_tree(self._tree, answer)
                    break
            self._is_heard &= answer != AGAIN
            return answer
        except Error:
            raise
        except ConnectionError:
            if self._is_heard:
                raise
            return AGAIN
        except TimeoutError:
            raise Timeout(
                f"init: rank {self._job.root} has not answered rank {self.rank} within {self._timeout:g} s"
            ) from None
        except ValueError as strange:
            raise TransportError(f"init: rank {self.rank} got a malformed message from rank 0: {strange}") from None

    def _answer_by_tree(self, tree: Tree, word: bytes) -> bytes:
        """word: with which rank 0 has registered this rank."""
        root, until = self._connections[0], self._begin + self._timeout
        has_parent = word != HEARD and tree.attach(Parent(*json.loads(word[1:])), root.key, self._timeout)
        if word != HEARD:
            with suppress(OSError):  # Its last words are still to be read.
                root.request("placed", tree.token.encode() * has_parent, self._left())
        if has_parent:
            # Until rank 0 hangs up, an error may have passed the parent before this rank was there.
            with closing(root), suppress(ConnectionError):
                return tree.pass_down(root.receive(self._left() + GRACE), until)
        else:
            tree.parent = root
        return tree.first_answer(until)

    def _ask(self, mine: bytes) -> list[bytes]:
        while (answer := self._answer_to(mine)) == AGAIN:
            self.close()
            if self._left() < 3 * _LOOK:
                raise Timeout(
                    f"init: rank {self.rank} found only rank 0 of another job at {self._place} within "
                    f"{self._timeout:g} s; wanted a port for each job, and the same PYCOLL_JOB_ID on its ranks"
                )
            time.sleep(min(_LOOK * max(1, self.size / FEW), self._left() / 3))  # The other rank 0 has its own to hear.
            self._connections[0] = self._call(self._key)
        if directions := Directions.unpack(answer):
            raise UnderWay(directions, self.rank)
        everything = unpack_all(answer, self.size)
        if self._key.kind == "unknown":
            self._key.adopt(self._connections[0].key)
        return everything
