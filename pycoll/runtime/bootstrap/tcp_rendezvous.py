"""A rendezvous over TCP at rank 0, which needs neither MPI nor torch.

Rank 0 listens until all ranks have connected, and each keeps its connection. In every round each rank sends its bytes,
and gets those of all ranks. A rank that connects when the job is already running is redirected
(membership/redirect_server.py).

In a job of more than 16 ranks, rank 0 keeps only a few connections. It takes the first round's bytes from each other
rank, assigns it a parent (placement.py), and disconnects once the rank has attached. The rest uses that tree (tree.py).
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
from ..control.server import PEER_TIMEOUT, Handler, Listener
from ..control.shared_port import announced_hosts, shared_port, shared_port_at
from ..control.sockets import bind, is_loopback
from ..environment.job import Job
from ..environment.ports import PortSettings
from ..environment.rank_state import State, note
from ..security.key import Key, draw, user_key
from .answers import ACKNOWLEDGED, PARENT, RETRY, error_in, has_ended, pack_all, pack_error, send_to, unpack_all
from .applicants import SECOND_JOB_WAIT, Applicants, Identity
from .placement import Offer, Parent, Placement
from .redirect import Directions, UnderWay
from .rendezvous import MAX_DIRECT, Rendezvous, listed
from .tcp_link import make_room, network_namespace
from .tree import GRACE, Tree

_WARNING_INTERVAL = 10.0  # seconds between two warnings about ranks that have not come
_WAIT_PER_RANK = 0.05  # seconds that a caller may have to wait for each rank before it, where they share a few cores
_BIND_INTERVAL = 0.02  # seconds between two attempts at the port
_POLL_INTERVAL = 0.1  # seconds between two checks of the deadline
_PORT_OWNER_TIMEOUT = 1.0  # seconds for the port's owner to answer a greeting, and between two greetings
_REFUSED_RANK_TIMEOUT = 10.0  # seconds without an arrival after which a refused rank is taken to be one of the missing
_MOST_ATTACHING = 32  # Rank 0 stops accepting while this many ranks are connecting to their parents.


def listen_at(
    job: Job,
    ports: PortSettings | None,
    key: Key,
    handler: Handler,
    ended: Callable[[Connection], object] | None = None,
) -> Listener:
    """Opens rank 0's rendezvous listener. Ranks of other machines may use any interface. Raises OSError."""
    shared = (shared_port(ports) if job.inner else shared_port_at(ports, job.port)) if ports else None
    bound = shared.inner(job.inner) if shared else bind(job.host if is_loopback(job.host) else "", job.port)
    return Listener(bound, "rendezvous", key, handler, ended=ended, shares_key=True)


class TcpRendezvous(Rendezvous):
    """The TCP rendezvous of rank `job.rank` among `job.size` ranks.

    timeout: seconds that a round may take.
    key: the job's key. If its secret is not set, rank 0 generates one for a loopback address, and otherwise uses the
        per-user key, or no key if the job does not encrypt. Ranks of the same user on rank 0's machine get the key from
        rank 0.
    linger: the minimum seconds that rank 0 listens, so that a running job's members on other machines can redirect a
        restarted rank 0.
    fallbacks: further addresses of rank 0's listener, as in dial().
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
        self.rank, self.size, self.hosts, self._fallback_addresses = job.rank, job.size, [job.host], fallbacks
        self._job, self._timeout, self._key, self._min_listen_seconds = (
            job,
            timeout,
            key or Key(),
            0 if is_loopback(job.host) else linger,
        )
        # Rank 0 has one to each other rank, and the others have one to rank 0.
        self._connections: dict[int, Connection] = {}
        self._listener: Listener | None = None
        # Requests to rank 0, by name; the name "" says that the connection has ended.
        self._requests: queue.SimpleQueue[tuple[Connection, str, bytes]] = queue.SimpleQueue()
        self._is_acknowledged = False  # Rank 0 has acknowledged this rank.
        self._identity = Identity.own(job)
        self._identities: dict[Connection, Identity] = {}
        # Rank 0 keeps the applicants until the first round is complete.
        self._applicants: Applicants | None = Applicants(job, self._identity, min(SECOND_JOB_WAIT, timeout / 2))
        # _last_progress is the time at which a rank last moved to its parent and so freed a descriptor.
        self._ports, self._last_progress = ports, time.monotonic()
        self._node = (network_namespace() or socket.gethostname()) if self.size > MAX_DIRECT else ""
        self._placement = Placement(self._node)
        self._offers: dict[Connection, Offer] = {}
        self._moved: set[Connection] = set()  # ranks that have moved to their parents
        self._tree: Tree | None = None  # At rank 0 it begins with the second round.
        self._root_address = f"{job.host}:{job.port}" + f"/{job.inner}" * bool(job.inner)
        self._round_start = time.monotonic()
        note(State.BEGINNING)
        log.info("init: rank %d is waiting for the other ranks", self.rank)
        make_room(self.size)
        if ports:
            announced_hosts(ports)
        if self.rank == job.root:
            self._listener = self._listen(self._key, ports)
        else:
            self._connections[0] = self._connect_to_root(self._key)

    def close(self) -> None:
        """Closes all connections, so that ranks that still wait for this one see that it has ended."""
        if self._tree:
            self._tree.close()
        if self._listener:
            self._listener.close()
        elif self._connections:
            self._connections[0].close()

    __del__ = close

    def allgather(self, data: bytes) -> list[bytes]:
        self._round_start = time.monotonic()
        if self._tree:
            return self._tree.allgather(data)
        try:
            return self._gather_at_root(data) if self._listener else self._gather_from_root(data)
        except Error:  # a Timeout is an OSError as well
            raise
        except OSError as error:
            raise TransportError(f"init: rank {self.rank} lost the connection to the other ranks: {error}") from None

    def _seconds_left(self) -> float:
        return max(self._round_start + self._timeout - time.monotonic(), 0.001)

    def _is_late(self) -> bool:
        return time.monotonic() >= self._round_start + self._timeout

    # ---- Rank 0

    def _listen(self, key: Key, ports: PortSettings | None) -> Listener:
        if key.guard and (objection := key.guard.objection()):  # The others would leave, and it would wait in vain.
            raise TransportError(f"init: rank {self.rank} cannot be a member: {objection}")
        # A new key is adopted only once all ranks have arrived: a restarted rank needs the running job's key instead.
        own = key
        if key.kind == "unknown" and (key.encrypts or is_loopback(self._job.host)):
            own = key.with_secret_of(draw("local") if is_loopback(self._job.host) else user_key())
        put = self._requests.put  # The listener must not keep this object alive.
        greeting, warning = 0.0, self._round_start + _WARNING_INTERVAL
        while True:
            try:
                return listen_at(
                    self._job, ports, own, lambda *request: put(request), lambda peer: put((peer, "", b""))
                )
            except Error:
                raise
            except OSError as error:  # The port may belong to a job that is about to end.
                message = f"init: rank {self.rank} cannot listen on port {self._job.port} for the rendezvous: "
                message += error.strerror or str(error)
                if error.errno != errno.EADDRINUSE or self._is_late():
                    raise TransportError(message) from None
            if time.monotonic() > warning:
                log.warning("%s", message)
                warning = time.monotonic() + _WARNING_INTERVAL
            if time.monotonic() > greeting:
                greeting = time.monotonic() + _PORT_OWNER_TIMEOUT
                self._contact_port_owner(key)
            time.sleep(_BIND_INTERVAL)

    def _contact_port_owner(self, key: Key) -> None:
        """Announces this job to another job's rank 0 that holds the port, and waits until that rendezvous has ended.

        Raises UnderWay if the port belongs to a running job that lacks this rank, or the error that the owner sends.
        """
        answer = RETRY
        with (
            suppress(OSError, ValueError),
            closing(self._dial(key, min(self._seconds_left(), _PORT_OWNER_TIMEOUT), once=True)) as rival,
        ):
            rival.request("gather", b"", _PORT_OWNER_TIMEOUT)
            while (message := rival.receive(self._seconds_left())) == ACKNOWLEDGED:
                pass
            answer = message
        if directions := Directions.unpack(answer):
            if directions.are_for(self.rank):
                raise UnderWay(directions, self.rank)
        elif answer != RETRY:
            raise error_in(answer)

    def _gather_at_root(self, data: bytes) -> list[bytes]:
        assert self._listener
        bodies: dict[Connection, bytes] = {}
        warning, last_request = self._round_start + _WARNING_INTERVAL, self._round_start
        try:
            while not self._is_complete(bodies):
                with suppress(queue.Empty):
                    self._handle_request(*self._requests.get(timeout=_POLL_INTERVAL), bodies)
                    last_request = time.monotonic()
                self._check_refused_ranks(bodies, last_request)
                self._listener.set_accepting(len(self._placement.moving) < _MOST_ATTACHING)
                # Unauthenticated connections have been dropped by then.
                lacks_descriptors = (
                    min(self._listener.starved, time.monotonic() - self._last_progress) > PEER_TIMEOUT + 1
                )
                if (self._is_late() or lacks_descriptors) and self._requests.empty() and not self._is_complete(bodies):
                    raise self._timeout_error(bodies)
                if time.monotonic() > warning:
                    log.warning("init: rank %d is waiting for rank %s", self.rank, self._describe_missing_ranks(bodies))
                    warning = time.monotonic() + _WARNING_INTERVAL
        except UnderWay as under_way:
            self._fail(under_way, under_way.directions.pack())
        except Error as error:
            self._fail(error, pack_error(error))
        self._listener.stop_listening()  # The port is free for the next world, or for torch's store.
        if self._applicants:
            self._connections = self._applicants.ranks
            send_to(self._applicants.waiting.keys() - self._connections.values() - self._moved, RETRY)
            self._applicants = None
            self._key.adopt(self._listener.key)
        everything = [data if rank == self.rank else bodies[self._connections[rank]] for rank in range(self.size)]
        answer = pack_all(everything)
        if self.size > MAX_DIRECT:
            self._tree = Tree(self._job, self._timeout)
            self._tree.children = [each for each in self._connections.values() if each not in self._moved]
            for child in self._tree.children:
                self._listener.release(child)
            self._tree.pass_down(answer, self._round_start + self._timeout)
        else:
            for connection in self._connections.values():
                connection.send(answer, self._seconds_left())
        return everything

    def _check_refused_ranks(self, bodies: dict[Connection, bytes], last_request: float) -> None:
        """Raises TransportError if a missing rank seems to have been refused, and has therefore exited.

        A job with its own certificates (PYCOLL_IDENTITY) skips this check, since it expects connections from other
        jobs.
        """
        assert self._listener
        if not (self._applicants and self._listener.refused_rank) or (self._key.guard and self._key.guard.folder):
            return
        when, why = self._listener.refused_rank
        if time.monotonic() > max(when, last_request) + _REFUSED_RANK_TIMEOUT and (
            missing := self._describe_missing_ranks(bodies)
        ):
            raise TransportError(f"init: rank {missing} did not arrive, and a caller was refused: {why}")

    def _is_complete(self, bodies: dict[Connection, bytes]) -> bool:
        if not self._applicants:
            return len(bodies) == self.size - 1
        lingers = time.monotonic() < self._round_start + min(self._min_listen_seconds, self._timeout / 2)
        if lingers or not self._requests.empty() or any(map(self._applicants.counts, self._placement.moving)):
            return False
        return self._applicants.are_complete()

    def _handle_request(
        self, connection: Connection, request: str, body: bytes, bodies: dict[Connection, bytes]
    ) -> None:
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
                send_to([connection], RETRY)
        elif request == "redirect":  # It comes from a member of a running job.
            directions = Directions.unpack(body)
            if self._applicants and connection.size == self.size and directions and directions.are_for(0):
                raise UnderWay(directions, 0)
        elif request == "placed":
            self._note_placed(connection, has_parent=bool(body))
        elif request == "ended":
            with suppress(ValueError, TypeError, LookupError):
                self._handle_disconnect(self._placement.registered[json.loads(body)[1]])
        elif not request and connection not in self._moved:
            self._handle_disconnect(connection)

    def _register(self, connection: Connection, identity: Identity, offer: Offer | None) -> None:
        assert self._applicants
        if not offer or self.size <= MAX_DIRECT or connection.rank == self.rank:
            send_to([connection], ACKNOWLEDGED)
            self._applicants.add(connection, identity)
            return
        self._applicants.add(connection, identity)
        parent = self._placement.place(connection, offer, self._applicants.is_sure(connection))
        send_to([connection], PARENT + parent.pack() if parent else ACKNOWLEDGED)

    def _note_placed(self, connection: Connection, has_parent: bool) -> None:
        """Disconnects a rank that has connected to its parent in the tree. A rank that could not stays with rank 0."""
        assert self._listener
        if has_parent and connection in self._placement.moving:
            self._moved.add(connection)
            self._listener.hang_up(connection)
            self._last_progress = time.monotonic()
        self._placement.moving.discard(connection)

    def _handle_disconnect(self, connection: Connection) -> None:
        self._placement.moving.discard(connection)
        is_rank = self._connections.get(connection.rank) is connection
        if is_rank or (self._applicants and self._applicants.remove(connection)):
            raise has_ended(connection.rank)

    def _describe_missing_ranks(self, bodies: dict[Connection, bytes]) -> str:
        ranks = self._applicants.ranks if self._applicants else self._connections
        there = bodies.keys() - self._placement.moving
        return listed(rank for rank in range(self.size) if rank != self.rank and ranks.get(rank) not in there)

    def _timeout_error(self, bodies: dict[Connection, bytes]) -> Error:
        assert self._listener
        if self._listener.starved:
            return TransportError(
                f"init: rank {self.rank} cannot accept all {self.size} ranks: Too many open files; its limit is "
                f"{resource.getrlimit(resource.RLIMIT_NOFILE)[0]} descriptors, wanted a higher `ulimit -Hn`"
            )
        if missing := self._describe_missing_ranks(bodies):
            refusal = f"; a connection was refused: {self._listener.refusal}" if self._listener.refusal else ""
            return Timeout(f"init: rank {missing} did not arrive within {self._timeout:g} s{refusal}")
        return Timeout(
            f"init: rank 0 could not tell within {self._timeout:g} s whether all ranks at port {self._job.port} "
            "belong to one job; wanted the same PYCOLL_JOB_ID on them"
        )

    def _fail(self, error: Error, message: bytes) -> NoReturn:
        """Sends the failure to all ranks that have arrived, frees the port, and raises the error."""
        assert self._listener
        self._listener.stop_listening()
        callers = set(self._applicants.waiting if self._applicants else self._connections.values()) - self._moved
        if isinstance(error, Timeout):  # A second job that waits for the port has its own time.
            send_to(rivals := {each for each in callers if each.rank == self.rank}, RETRY)
            callers -= rivals
        send_to(callers, message)
        raise error

    # ---- The other ranks

    def _dial(self, key: Key, seconds: float, *, once: bool = False) -> Connection:
        caller = self.rank, self.size
        connection = dial(
            [self._root_address], key, seconds, caller=caller, once=once, fallbacks=self._fallback_addresses
        )
        with suppress(OSError):  # The next request finds that out as well.
            # Corking sends this rank's first requests together, so that rank 0 wakes only once.
            if self.size > MAX_DIRECT and not once:
                connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
            connection.request("identify", self._identity.pack(), seconds)
        return connection

    def _connect_to_root(self, key: Key) -> Connection:
        address, root = self._root_address, f"rank {self._job.root}"
        while True:
            try:
                connection = self._dial(
                    key, min(self._seconds_left(), max(_WARNING_INTERVAL, _WAIT_PER_RANK * self.size))
                )
                break
            except Refused as refusal:
                raise TransportError(f"init: rank {self.rank} was refused by {root} at {address}: {refusal}") from None
            except TimeoutError as error:
                why = str(error) + f"; {LISTENER_REMEDIES}" * (not is_loopback(self._job.host))
                if self._is_late():
                    raise Timeout(
                        f"init: rank {self.rank} could not connect to {root} at {address} within {self._timeout:g} s: "
                        f"{why}"
                    ) from None
                log.warning(
                    "init: rank %d cannot connect to %s, where %s should be listening: %s",
                    self.rank,
                    address,
                    root,
                    why,
                )
            except OSError as error:
                raise TransportError(f"init: rank {self.rank} cannot connect to {root} at {address}: {error}") from None
        if connection.key is key and key.kind == "unknown" and is_loopback(self._job.host):  # It has no key.
            connection.close()
            raise TransportError(
                f"init: rank {self.rank} found a job of another user at {address}, wanted one of its own user, or the "
                "same PYCOLL_SECRET on all ranks"
            )
        return connection

    def _request_answer(self, data: bytes) -> bytes:
        connection = self._connections[0]
        try:
            if self.size > MAX_DIRECT:
                self._tree = Tree(self._job, self._timeout)
                offer = self._tree.offer(connection, self._node, self._ports)
                connection.request("offer", json.dumps(offer).encode(), self._seconds_left())
            connection.request("gather", data, self._seconds_left())
            if self._tree:
                connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
            # At its own deadline rank 0 says who is late.
            while (answer := connection.receive(self._seconds_left() + GRACE)) == ACKNOWLEDGED or answer.startswith(
                PARENT
            ):
                self._is_acknowledged = True
                if self._tree:
                    answer = self._answer_by_tree(self._tree, answer)
                    break
            self._is_acknowledged &= answer != RETRY
            return answer
        except Error:
            raise
        except ConnectionError:
            if self._is_acknowledged:
                raise
            return RETRY
        except TimeoutError:
            raise Timeout(
                f"init: rank {self._job.root} has not answered rank {self.rank} within {self._timeout:g} s"
            ) from None
        except ValueError as error:
            raise TransportError(f"init: rank {self.rank} got a malformed message from rank 0: {error}") from None

    def _answer_by_tree(self, tree: Tree, message: bytes) -> bytes:
        """Attaches to the tree and returns the first round's answer. message: rank 0's acknowledgement of this rank."""
        root, deadline = self._connections[0], self._round_start + self._timeout
        has_parent = message != ACKNOWLEDGED and tree.attach(Parent(*json.loads(message[1:])), root.key, self._timeout)
        if message != ACKNOWLEDGED:
            with suppress(OSError):  # Its final message may still be waiting to be read.
                root.request("placed", tree.token.encode() * has_parent, self._seconds_left())
        if has_parent:
            # Until rank 0 hangs up, an error may have passed the parent before this rank was there.
            with closing(root), suppress(ConnectionError):
                return tree.pass_down(root.receive(self._seconds_left() + GRACE), deadline)
        else:
            tree.parent = root
        return tree.first_answer(deadline)

    def _gather_from_root(self, data: bytes) -> list[bytes]:
        while (answer := self._request_answer(data)) == RETRY:
            self.close()
            if self._seconds_left() < 3 * _POLL_INTERVAL:
                raise Timeout(
                    f"init: rank {self.rank} found only rank 0 of another job at {self._root_address} within "
                    f"{self._timeout:g} s; wanted a port for each job, and the same PYCOLL_JOB_ID on its ranks"
                )
            # The other job's rank 0 is busy with its own ranks.
            time.sleep(min(_POLL_INTERVAL * max(1, self.size / MAX_DIRECT), self._seconds_left() / 3))
            self._connections[0] = self._connect_to_root(self._key)
        if directions := Directions.unpack(answer):
            raise UnderWay(directions, self.rank)
        everything = unpack_all(answer, self.size)
        if self._key.kind == "unknown":
            self._key.adopt(self._connections[0].key)
        return everything
