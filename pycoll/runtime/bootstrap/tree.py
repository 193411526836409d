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
from .answers import ACKNOWLEDGED, error_in, has_ended, in_order, pack_all, pack_error, pack_record, send_to, unpack_all
from .placement import Offer, Parent
from .rendezvous import listed

GRACE = 2.0  # seconds past its own deadline that a rank waits for rank 0 to say who is late
_WARNING_INTERVAL = 10.0  # seconds between two warnings about ranks that have not come
# seconds after which a parent on this node, and on another, counts as out of reach
_LOCAL_TIMEOUT, _REMOTE_TIMEOUT = 10.0, 2.0
_REPORT_INTERVAL = 1.0  # the longest time in seconds between two reports of late ranks


class Tree:
    """One rank's connections in the rendezvous tree.

    timeout: seconds that a round may take. Blocking methods forward an Error along the tree before they raise it.
    """

    def __init__(self, job: Job, timeout: float) -> None:
        self._job, self._timeout = job, timeout
        self.parent: Connection | None = None  # Rank 0 has none.
        self.children: list[Connection] = []
        self._parent_rank, self.token = job.root, secrets.token_hex(16)
        # A caller that has not confirmed with its token may have given up on this rank, and stayed with rank 0.
        self._unconfirmed_children: set[Connection] = set()
        self._child_tokens: dict[Connection, str] = {}
        self._new_children: queue.SimpleQueue[Connection] = queue.SimpleQueue()  # The control server's thread fills it.
        self._listener: Listener | None = None
        self._wakeup_sockets: tuple[socket.socket, ...] = ()  # This socket pair gets a byte for each new child.

    def close(self) -> None:
        self._stop_listening()
        for connection in self._connections():
            connection.close()

    # ---- The first round, in which the tree grows. Its bytes go to rank 0 directly.

    def offer(self, root: Connection, node: str, ports: PortSettings | None) -> Offer:
        """Starts listening for children, and returns the Offer with the listener's address.

        It listens behind the shared port, or else at the local address of this rank's connection to rank 0.
        """
        try:
            self._wakeup_sockets = socket.socketpair()
            host = root.socket.getsockname()[0]
            shared = shared_port(ports) if ports else None
            bound: socket.socket | Inner = shared.inner() if shared else bind(host)
            self._listener = Listener(bound, "rendezvous", root.key.derived(self.token), self._accept_child)
        except (OSError, Error) as error:  # If the job needs what is lacking here, a later step says so on all ranks.
            log.debug("init: rank %d cannot relay the rendezvous for other ranks: %s", self._job.rank, error)
            return Offer(node, "", self.token, False)
        if shared:
            return Offer(node, shared.address(self._listener.inner, host), self.token, True)
        return Offer(node, f"{host}:{self._listener.port}", self.token, not is_loopback(host))

    def attach(self, parent: Parent, key: Key, seconds: float) -> bool:
        """Connects to the parent. Returns False if it cannot be reached."""
        seconds, job = min(seconds / 4, _LOCAL_TIMEOUT if parent.is_near else _REMOTE_TIMEOUT), self._job
        try:
            with ExitStack() as failure:
                own = key.derived(parent.token)
                connection = dial([parent.address], own, seconds, caller=(job.rank, job.size), once=True)
                failure.callback(connection.close)
                connection.request("attach", b"", seconds)
                if connection.receive(seconds) != ACKNOWLEDGED:
                    return False
                connection.request("placed", self.token.encode(), seconds)
                failure.pop_all()
        except (OSError, ValueError) as error:
            log.debug("init: rank %d cannot connect to rank %d at %s: %s", job.rank, parent.rank, parent.address, error)
            return False
        self.parent, self._parent_rank = connection, parent.rank
        return True

    def first_answer(self, deadline: float) -> bytes:
        """Waits for rank 0's answer to the first round, forwards it to the children, and returns it.

        If a descendant exits meanwhile, that is reported to rank 0 and not raised, since it may belong to another job.
        """
        try:
            while time.monotonic() < deadline + GRACE:
                for connection, name, body in self._poll(deadline + GRACE):
                    if connection is self.parent:
                        return self.pass_down(body, deadline)
                    if name == "ended":
                        self._send_to_parent(name, body)
            raise self._timeout_error()
        except Error as error:
            self.pass_down(pack_error(error), deadline)
            raise

    def pass_down(self, answer: bytes, deadline: float) -> bytes:
        """Stops accepting new children, sends `answer` to the existing ones, and returns it."""
        self._stop_listening()
        send_to(self.children, answer, max(deadline - time.monotonic(), 1))
        return answer

    def _accept_child(self, caller: Connection, request: str, _: bytes) -> None:
        if request != "attach" or not (listener := self._listener):
            raise ValueError("it is not a child of this rank")
        listener.release(caller)
        self._new_children.put(caller)
        with suppress(OSError):  # The first round has ended just now.
            self._wakeup_sockets[1].send(b" ", socket.MSG_DONTWAIT)
        send_to([caller], ACKNOWLEDGED)

    def _adopt_new_children(self) -> None:
        while not self._new_children.empty():
            self.children.append(self._new_children.get())
            self._unconfirmed_children.add(self.children[-1])

    def _stop_listening(self) -> None:
        if self._listener:
            self._listener.close()
            self._listener = None
        for end in self._wakeup_sockets:
            end.close()
        self._adopt_new_children()

    # ---- Later rounds

    def allgather(self, data: bytes) -> list[bytes]:
        deadline = time.monotonic() + self._timeout
        try:
            records = pack_record(self._job.rank, data) + self._gather(deadline)
            if self.parent:
                self._send_to_parent("gather", records, deadline - time.monotonic())
                answer = self._await_answer(deadline)
            else:
                answer = pack_all(in_order(records, self._job.size))
        except Error as error:
            self._send_to_parent("failed", self.pass_down(pack_error(error), 0))
            raise
        return unpack_all(self.pass_down(answer, deadline), self._job.size)

    def _gather(self, deadline: float) -> bytes:
        """Returns the concatenated records (rank and data) of all descendants in this round.

        While it waits, it reports late ranks to the parent, so that rank 0 can name them in warnings and errors.
        """
        bodies: dict[Connection, bytes] = {}
        late: dict[Connection, list[int]] = {}  # the late ranks that each child has reported
        interval = min(_REPORT_INTERVAL, self._timeout / 16)
        reported: list[int] = []
        next_report, warning = time.monotonic() + interval, time.monotonic() + _WARNING_INTERVAL
        while len(bodies) < len(self.children):
            for connection, name, body in self._poll(next_report):
                self._raise_failure(connection, name, body)
                if name == "gather":
                    bodies[connection] = body
                elif name == "late":
                    late[connection] = json.loads(body)
            waiting = [child for child in self.children if child not in bodies]
            if not waiting or (now := time.monotonic()) < next_report:
                continue
            next_report = now + interval
            missing = [rank for child in waiting for rank in late.get(child, [child.rank])]
            if now > deadline + GRACE * bool(self.parent):
                raise Timeout(f"init: rank {listed(missing)} did not arrive within {self._timeout:g} s")
            if missing != reported:
                self._send_to_parent("late", json.dumps(reported := missing).encode())
            if now > warning and not self.parent:
                log.warning("init: rank %d is waiting for rank %s", self._job.rank, listed(missing))
                warning = now + _WARNING_INTERVAL
        return b"".join(bodies.values())

    def _await_answer(self, deadline: float) -> bytes:
        while time.monotonic() < deadline + GRACE:
            for connection, name, body in self._poll(deadline + GRACE):
                if connection is self.parent:
                    return body
                self._raise_failure(connection, name, body)
        raise self._timeout_error()

    def _raise_failure(self, connection: Connection, name: str, body: bytes) -> None:
        """Raises the error that a message reports, if any.

        A message from the parent is always an error here, since this rank has not sent its records yet.
        """
        if connection is self.parent or name == "failed":
            raise error_in(body)
        if name == "ended":
            raise has_ended(json.loads(body)[0])

    # ---- Messages

    def _connections(self) -> list[Connection]:
        """Returns the parent's connection and then the children's.

        The parent comes first because its error explains why other connections have closed.
        """
        return [self.parent, *self.children] if self.parent else list(self.children)

    def _send_to_parent(self, name: str, body: bytes, seconds: float = 1) -> None:
        if self.parent:
            with suppress(OSError):  # Its final message may still be waiting to be read.
                self.parent.request(name, body, max(seconds, 1))

    def _timeout_error(self) -> Timeout:
        job = self._job
        via = f", via rank {self._parent_rank}," * (self._parent_rank != job.root)
        return Timeout(f"init: rank {job.root} has not answered rank {job.rank}{via} within {self._timeout:g} s")

    def _poll(self, deadline: float) -> Iterator[tuple[Connection, str, bytes]]:
        """Yields (connection, request name, body) for the buffered messages, or else polls once for new ones.

        Messages from the parent have an empty name.
        """
        self._adopt_new_children()
        has_messages = False
        for connection in self._connections():
            for message in self._read_messages(connection, is_readable=False):
                has_messages = True
                yield message
        if has_messages:
            return
        poll, wakeup = select.poll(), self._wakeup_sockets[0] if self._listener else None
        for each in filter(None, [wakeup, *(connection.socket for connection in self._connections())]):
            poll.register(each, select.POLLIN)
        readable = {fd for fd, _ in poll.poll(1000 * min(max(deadline - time.monotonic(), 0), 3600))}
        if wakeup and wakeup.fileno() in readable:
            wakeup.recv(4096)
        for connection in self._connections():
            if connection.socket.fileno() in readable:
                yield from self._read_messages(connection, is_readable=True)

    def _read_messages(self, connection: Connection, is_readable: bool) -> Iterator[tuple[Connection, str, bytes]]:
        """Yields a connection's complete messages, and the request "ended" if a child has disconnected."""
        try:
            if is_readable or connection.closed:
                connection.fill()
            while (message := connection.message()) is not None:
                name, body = ("", message) if connection is self.parent else connection.parse(message)
                if name == "placed":
                    self._unconfirmed_children.discard(connection)
                    self._child_tokens[connection] = body.decode()
                yield connection, name, body
        except ValueError as error:
            other = self._parent_rank if connection is self.parent else connection.rank
            raise TransportError(
                f"init: rank {self._job.rank} got a malformed message from rank {other}: {error}"
            ) from None
        except OSError:
            if connection is self.parent:
                raise has_ended(self._parent_rank) from None
            self.children.remove(connection)
            connection.close()
            ended = json.dumps([connection.rank, self._child_tokens.get(connection, "")]).encode()
            yield connection, "" if connection in self._unconfirmed_children else "ended", ended
