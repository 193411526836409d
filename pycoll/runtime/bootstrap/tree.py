"""A rank's part in the tree of a large TCP rendezvous: one connection to its parent, and one to each child.

In a round the bytes of a subtree go up in one message, and those of all ranks come down. An error goes both ways.
"""

import json
import queue
import secrets
import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress

from ...base.logger import log
from ...errors import Error, Timeout, TransportError
from ..control.connection import Connection
from ..control.dial import dial
from ..control.server import Inner, Listener
from ..control.shared_port import shared_port
from ..control.sockets import bind, is_loopback
from ..environment.job import Job
from ..environment.ports import PortSettings
from ..security.key import Key
from .answers import HEARD, error_in, has_ended, in_order, pack_all, pack_error, pack_record, send_to, unpack_all
from .placement import Offer, Parent
from .rendezvous import listed

GRACE = 2.0  # seconds past its own deadline that a rank waits for rank 0 to say who is late
_WARNINGS = 10.0  # seconds between two warnings about ranks that have not come
_NEAR, _FAR = 10.0, 2.0  # seconds after which a parent on this node, and on another, counts as out of reach
_NOTES = 1.0  # seconds between two notes on who is late, at most


class Tree:
    """timeout: seconds that a round may take. Methods that wait raise Error, after they have passed it on."""

    def __init__(self, job: Job, timeout: float) -> None:
        self._job, self._timeout = job, timeout
        self.parent: Connection | None = None  # Rank 0 has none.
        self.children: list[Connection] = []
        self._parent_rank, self.token = job.root, secrets.token_hex(16)
        # A caller that has not confirmed with its token may have given up on this rank, and stayed with rank 0.
        self._unconfirmed: set[Connection] = set()
        self._tokens: dict[Connection, str] = {}
        self._callers: queue.SimpleQueue[Connection] = queue.SimpleQueue()  # from the control server's thread
        self._listener: Listener | None = None
        self._wakeup: tuple[socket.socket, ...] = ()  # It gets a byte for each of those.

    def close(self) -> None:
        self._stop_listening()
        for connection in self._connections():
            connection.close()

    # ---- The first round, in which the tree grows. Its bytes go to rank 0 directly.

    def offer(self, root: Connection, node: str, ports: PortSettings | None) -> Offer:
        """Listens for children: behind the shared port, or at the address from which this rank has called rank 0."""
        try:
            self._wakeup = socket.socketpair()
            host = root.socket.getsockname()[0]
            shared = shared_port(ports) if ports else None
            bound: socket.socket | Inner = shared.inner() if shared else bind(host)
            self._listener = Listener(bound, "rendezvous", root.key.derived(self.token), self._take)
        except (OSError, Error) as error:  # If the job needs what is lacking here, a later step says so on all ranks.
            log.debug("init: rank %d cannot relay the rendezvous for other ranks: %s", self._job.rank, error)
            return Offer(node, "", self.token, False)
        if shared:
            return Offer(node, shared.address(self._listener.inner, host), self.token, True)
        return Offer(node, f"{host}:{self._listener.port}", self.token, not is_loopback(host))

    def attach(self, parent: Parent, key: Key, seconds: float) -> bool:
        """False if the parent cannot be called."""
        seconds, job = min(seconds / 4, _NEAR if parent.is_near else _FAR), self._job
        try:
            with ExitStack() as failure:
                own = key.derived(parent.token)
                connection = dial([parent.address], own, seconds, caller=(job.rank, job.size), once=True)
                failure.callback(connection.close)
                connection.request("attach", b"", seconds)
                if connection.receive(seconds) != HEARD:
                    return False
                connection.request("placed", self.token.encode(), seconds)
                failure.pop_all()
        except (OSError, ValueError) as error:
            log.debug("init: rank %d cannot connect to rank %d at %s: %s", job.rank, parent.rank, parent.address, error)
            return False
        self.parent, self._parent_rank = connection, parent.rank
        return True

    def first_answer(self, until: float) -> bytes:
        """Rank 0's, whatever it is. It decides what the end of a rank means, which may be of another job."""
        try:
            while time.monotonic() < until + GRACE:
                for connection, name, body in self._hear(until + GRACE):
                    if connection is self.parent:
                        return self.pass_down(body, until)
                    if name == "ended":
                        self._tell_parent(name, body)
            raise self._unanswered()
        except Error as error:
            self.pass_down(pack_error(error), until)
            raise

    def pass_down(self, answer: bytes, until: float) -> bytes:
        """Returns the answer. No child comes after it."""
        self._stop_listening()
        send_to(self.children, answer, max(until - time.monotonic(), 1))
        return answer

    def _take(self, caller: Connection, request: str, _: bytes) -> None:
        if request != "attach" or not (listener := self._listener):
            raise ValueError("it is not a child of this rank")
        listener.release(caller)
        self._callers.put(caller)
        with suppress(OSError):  # The first round has ended just now.
            self._wakeup[1].send(b" ", socket.MSG_DONTWAIT)
        send_to([caller], HEARD)

    def _adopt_callers(self) -> None:
        while not self._callers.empty():
            self.children.append(self._callers.get())
            self._unconfirmed.add(self.children[-1])

    def _stop_listening(self) -> None:
        if self._listener:
            self._listener.close()
            self._listener = None
        for end in self._wakeup:
            end.close()
        self._adopt_callers()

    # ---- Later rounds

    def allgather(self, mine: bytes) -> list[bytes]:
        until = time.monotonic() + self._timeout
        try:
            records = pack_record(self._job.rank, mine) + self._gather(until)
            if self.parent:
                self._tell_parent("gather", records, until - time.monotonic())
                answer = self._await_answer(until)
            else:
                answer = pack_all(in_order(records, self._job.size))
        except Error as error:
            self._tell_parent("failed", self.pass_down(pack_error(error), 0))
            raise
        return unpack_all(self.pass_down(answer, until), self._job.size)

    def _gather(self, until: float) -> bytes:
        """The records of all below this rank. Meanwhile its parent is told who is late, for rank 0 to name."""
        bodies: dict[Connection, bytes] = {}
        late: dict[Connection, list[int]] = {}  # what children have said
        interval = min(_NOTES, self._timeout / 16)
        reported: list[int] = []
        look, warning = time.monotonic() + interval, time.monotonic() + _WARNINGS
        while len(bodies) < len(self.children):
            for connection, name, body in self._hear(look):
                self._raise_failure(connection, name, body)
                if name == "gather":
                    bodies[connection] = body
                elif name == "late":
                    late[connection] = json.loads(body)
            waiting = [child for child in self.children if child not in bodies]
            if not waiting or (now := time.monotonic()) < look:
                continue
            look = now + interval
            missing = [rank for child in waiting for rank in late.get(child, [child.rank])]
            if now > until + GRACE * bool(self.parent):
                raise Timeout(f"init: rank {listed(missing)} did not arrive within {self._timeout:g} s")
            if missing != reported:
                self._tell_parent("late", json.dumps(reported := missing).encode())
            if now > warning and not self.parent:
                log.warning("init: rank %d is waiting for rank %s", self._job.rank, listed(missing))
                warning = now + _WARNINGS
        return b"".join(bodies.values())

    def _await_answer(self, until: float) -> bytes:
        while time.monotonic() < until + GRACE:
            for connection, name, body in self._hear(until + GRACE):
                if connection is self.parent:
                    return body
                self._raise_failure(connection, name, body)
        raise self._unanswered()

    def _raise_failure(self, connection: Connection, name: str, body: bytes) -> None:
        """Before this rank has sent its records, its parent has nothing but an error to say."""
        if connection is self.parent or name == "failed":
            raise error_in(body)
        if name == "ended":
            raise has_ended(json.loads(body)[0])

    # ---- Messages

    def _connections(self) -> list[Connection]:
        """The parent is first: once it has sent an error, the ends of others are no news."""
        return [self.parent, *self.children] if self.parent else list(self.children)

    def _tell_parent(self, name: str, body: bytes, seconds: float = 1) -> None:
        if self.parent:
            with suppress(OSError):  # Its last words are still to be read.
                self.parent.request(name, body, max(seconds, 1))

    def _unanswered(self) -> Timeout:
        job = self._job
        way = f", via rank {self._parent_rank}," * (self._parent_rank != job.root)
        return Timeout(f"init: rank {job.root} has not answered rank {job.rank}{way} within {self._timeout:g} s")

    def _hear(self, until: float) -> Iterator[tuple[Connection, str, bytes]]:
        """Waits once, unless something has been read already. The parent's answers have no name."""
        self._adopt_callers()
        heard = False
        for connection in self._connections():
            for message in self._messages(connection, is_readable=False):
                heard = True
                yield message
        if heard:
            return
        poll, wakeup = select.poll(), self._wakeup[0] if self._listener else None
        for each in filter(None, [wakeup, *(connection.socket for connection in self._connections())]):
            poll.register(each, select.POLLIN)
        readable = {fd for fd, _ in poll.poll(1000 * min(max(until - time.monotonic(), 0), 3600))}
        if wakeup and wakeup.fileno() in readable:
            wakeup.recv(4096)
        for connection in self._connections():
            if connection.socket.fileno() in readable:
                yield from self._messages(connection, is_readable=True)

    def _messages(self, connection: Connection, is_readable: bool) -> Iterator[tuple[Connection, str, bytes]]:
        """The end of a child is given as the request "ended"."""
        try:
            if is_readable or connection.closed:
                connection.fill()
            while (message := connection.message()) is not None:
                name, body = ("", message) if connection is self.parent else connection.parse(message)
                if name == "placed":
                    self._unconfirmed.discard(connection)
                    self._tokens[connection] = body.decode()
                yield connection, name, body
        except ValueError as strange:
            other = self._parent_rank if connection is self.parent else connection.rank
            raise TransportError(
                f"init: rank {self._job.rank} got a malformed message from rank {other}: {strange}"
            ) from None
        except OSError:
            if connection is self.parent:
                raise has_ended(self._parent_rank) from None
            self.children.remove(connection)
            connection.close()
            ended = json.dumps([connection.rank, self._tokens.get(connection, "")]).encode()
            yield connection, "" if connection in self._unconfirmed else "ended", ended
