"""A rendezvous through a torch.distributed store.

A store may outlive the ranks that wrote to it: torchrun keeps one through all its restarts, a program may destroy a
group and make it again, a file stays after a crash. So its keys may be stale. Rank 0 therefore picks a random session
name, which prefixes all later keys. Each other rank asks for that name with a new random nonce:

    rank r sets   hello/r = NONCE        rank 0 sets   answer/NONCE = the session name

A dead rank's hello is answered too, which is harmless, since the rank's successor uses another nonce.

More than 16 ranks form a tree. A parent answers its children's hellos, and writes their data together with its own.
Rank 0 writes the data of all ranks under one key, so a rank reads only a few keys per round, however many ranks there
are.
"""

import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

from ...base.logger import log
from ...errors import Error, Timeout, TransportError
from ..control.route import LISTENER_REMEDIES
from ..control.sockets import is_loopback
from ..environment.rank_state import State, note
from .answers import in_order, pack_all, pack_record, unpack_all
from .rendezvous import DEGREE, MAX_DIRECT, Rendezvous, listed

_WARNING_INTERVAL = 10.0  # seconds between two warnings about ranks that have not come
_POLL_INTERVALS = 0.0002, 0.02  # seconds between two polls of the store: the first, and the longest
_SLEEP_FRACTION = 1 / 16  # In a small group, a rank sleeps for this fraction of the time that it has waited.
_SHORT_WAIT = 0.005  # seconds of waiting before a rank starts to check whether the others have failed
_POLLS_PER_SECOND = 4000  # The ranks of a large group together poll at most this often a second.
_EXIT_DELAY = 0.3  # seconds for the others to learn who is late, before the store may exit with rank 0


class StoreRendezvous(Rendezvous):
    """A rendezvous of ranks that share a torch.distributed store.

    world_ranks: the numbers by which errors and logs name the ranks; by default their ranks in this rendezvous.
    check_peers: called periodically while this rank waits, and raises to abort the wait.
    session: an unused key prefix that all ranks know already, or "" to agree on one in the first allgather.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        timeout: float,
        world_ranks: Sequence[int] = (),
        check_peers: Callable[[], None] | None = None,
        session: str = "",
    ) -> None:
        self.rank, self.size = rank, size
        self.hosts = [inner.host] if type(inner := _innermost_store(store)).__name__ == "TCPStore" else []
        self._store, self._timeout, self._round = store, timeout, 0
        self._world_ranks, self._check_abort = world_ranks or range(size), check_peers
        self._session, self._announces_session = session, not session
        # _pending_ack_prefix starts the keys that acknowledge the last round, while rank 0 has yet to see them.
        self._in_series, self._pending_ack_prefix = False, ""
        self._answered_hellos: dict[int, bytes] = {}  # each child's last hello that was answered
        self._degree = size if size <= MAX_DIRECT else DEGREE
        self._longest_pause = max(_POLL_INTERVALS[1], size / _POLLS_PER_SECOND)

    def world_rank(self, rank: int) -> int:
        return self._world_ranks[rank]

    @property
    def session(self) -> str:
        """The unique name of this rendezvous, which prefixes its keys. All ranks know it after the first allgather."""
        return self._session

    def allgather(self, data: bytes) -> list[bytes]:
        self._pending_ack_prefix = ""  # A rank that enters this round has read the last one.
        with self._translating_store_errors():
            if not self._session:
                self._session = self._open_session()
            prefix = f"{self._session}/{self._round}"
            gathered = (
                self._gather_directly(prefix, data) if self.size <= MAX_DIRECT else self._gather_by_tree(prefix, data)
            )
            if not self._in_series:
                self._await_readers()
        self._round, self._announces_session = self._round + 1, False
        return gathered

    @contextmanager
    def series(self) -> Iterator[None]:
        self._in_series = True
        try:
            yield
        except Error:
            with suppress(Error, RuntimeError):  # The others find the same error in the last round.
                self._await_readers()
            raise
        finally:
            self._in_series = False
        with self._translating_store_errors():
            self._await_readers()

    @contextmanager
    def _translating_store_errors(self) -> Iterator[None]:
        try:
            yield
        except Error:
            raise
        except RuntimeError as error:  # DistError and its subclasses append a C++ stack trace to the message.
            reason = str(error).partition("\n")[0]
            raise TransportError(
                f"init: rank {self._own_world_rank} of {self.size}: the store failed in round {self._round}: {reason}"
            ) from None

    def _gather_directly(self, prefix: str, data: bytes) -> list[bytes]:
        store, others = self._store, [f"{prefix}/{rank}" for rank in range(self.size) if rank != self.rank]
        if not others:
            return [data]
        store.set(f"{prefix}/{self.rank}", data)
        self._wait(others, lambda: self._missing_ranks(prefix), answer=self._announces_session)
        gathered = [bytes(store.get(key)) for key in others]
        gathered.insert(self.rank, data)
        self._pending_ack_prefix = f"{prefix}/read"
        return gathered

    def _await_readers(self) -> None:
        """Makes rank 0 wait until all ranks have read the last round, since it may host the store and exit next."""
        folder, self._pending_ack_prefix = self._pending_ack_prefix, ""
        if folder and self.rank:
            self._store.set(f"{folder}/{self.rank}", b"")
        elif folder:
            self._wait([f"{folder}/{rank}" for rank in range(1, self.size)], lambda: self._missing_ranks(folder)[1:])

    def _gather_by_tree(self, prefix: str, data: bytes) -> list[bytes]:
        store, late = self._store, partial(self._late_descendants, prefix, 0)
        below = [f"{prefix}/subtree/{child}" for child in self._children(self.rank)]
        store.set(f"{prefix}/{self.rank}", b"")
        if below:
            self._wait(below, late, answer=self._announces_session)
        records = pack_record(self.rank, data) + b"".join(bytes(store.get(key)) for key in below)
        if self.rank:
            store.set(f"{prefix}/subtree/{self.rank}", records)
            self._wait([f"{prefix}/all"], lambda: late() or [0])
            gathered = unpack_all(bytes(store.get(f"{prefix}/all")), self.size)
        else:
            gathered = in_order(records, self.size)
            store.set(f"{prefix}/all", pack_all(gathered))
        store.set(f"{prefix}/read/{self.rank}", b"")
        if store.add(f"{prefix}/readers", 1) == self.size:
            store.set(f"{prefix}/done", b"")
        if self.rank == 0:
            self._wait([f"{prefix}/done"], lambda: self._missing_ranks(f"{prefix}/read"))
        return gathered

    def _children(self, rank: int) -> range:
        return range(self._degree * rank + 1, min(self._degree * (rank + 1) + 1, self.size))

    def _parent(self, rank: int) -> int:
        return (rank - 1) // self._degree

    # ---- Finding late ranks

    def _missing_ranks(self, folder: str) -> list[int]:
        return [rank for rank in range(self.size) if not self._store.check([f"{folder}/{rank}"])]

    def _late_descendants(self, prefix: str, rank: int) -> list[int]:
        """Returns the ranks in the subtree of `rank` that have not written their data for this round.

        Descendants of a missing rank are not listed, since they cannot have learned the session name.
        """
        if not self._store.check([f"{prefix}/{rank}"]):
            return [rank]
        waited_for = [child for child in self._children(rank) if not self._store.check([f"{prefix}/subtree/{child}"])]
        return [late for child in waited_for for late in self._late_descendants(prefix, child) or [child]]

    def _late_ancestor(self) -> list[int]:
        """Returns the nearest ancestor in the tree that is not itself waiting for the session name."""
        rank = self._parent(self.rank)
        while rank and self._store.check([f"hello/{rank}"]):
            if self._store.check([f"answer/{bytes(self._store.get(f'hello/{rank}')).decode()}"]):
                break
            rank = self._parent(rank)
        return [rank]

    # ---- The session

    @property
    def _own_world_rank(self) -> int:
        return self.world_rank(self.rank)

    def _open_session(self) -> str:
        """Returns the session name, which rank 0 picks and every other rank gets from its parent in the tree."""
        note(State.BEGINNING)
        log.info("init: rank %d is waiting for the other ranks", self._own_world_rank)
        nonce = os.urandom(16).hex()
        if self.rank == 0:
            return nonce
        self._store.set(f"hello/{self.rank}", nonce)
        self._wait([f"answer/{nonce}"], self._late_ancestor)
        return bytes(self._store.get(f"answer/{nonce}")).decode()

    def _answer_hellos(self) -> None:
        """Sends the session name to the children that have written a new "hello" key since the last poll."""
        for rank in self._children(self.rank):
            if not self._store.check([f"hello/{rank}"]):
                continue
            hello = bytes(self._store.get(f"hello/{rank}"))
            # A new hello from a rank that is already in this session is meant for the next group.
            if hello != self._answered_hellos.get(rank) and not self._store.check([f"{self._session}/0/{rank}"]):
                self._store.set(f"answer/{hello.decode()}", self._session)
                self._answered_hellos[rank] = hello

    def _wait(self, keys: list[str], find_late: Callable[[], list[int]], answer: bool = False) -> None:
        """Waits until the keys exist. Warns of late ranks periodically, and raises Timeout at the deadline.

        find_late: returns the ranks to name as late. answer: meanwhile, send the session name to children that ask.
        """
        begin = time.monotonic()
        warning = begin + _WARNING_INTERVAL if self.size <= MAX_DIRECT or self.rank <= DEGREE else math.inf
        pause = _POLL_INTERVALS[0]
        while not self._store.check(keys):
            now = time.monotonic()
            if answer and (now - begin > _SHORT_WAIT or len(self._answered_hellos) < len(self._children(self.rank))):
                self._answer_hellos()
            if now - begin > _SHORT_WAIT:
                if self._check_abort:
                    self._check_abort()
                if self._session and self._store.check([f"{self._session}/late"]):
                    self._give_up(bytes(self._store.get(f"{self._session}/late")).decode())
            if now > min(warning, begin + self._timeout):
                late = listed(map(self.world_rank, find_late()))
                if self._store.check(keys):  # They have just arrived.
                    return
                if now > begin + self._timeout:
                    self._give_up(late)
                log.warning("init: rank %d is waiting for rank %s", self._own_world_rank, late)
                warning = now + _WARNING_INTERVAL
            time.sleep(pause if self.size > MAX_DIRECT else min(_SLEEP_FRACTION * (now - begin), self._longest_pause))
            pause = min(2 * pause, self._longest_pause)

    def _give_up(self, late: str) -> NoReturn:
        if self._session:
            with suppress(RuntimeError):  # The store is gone.
                self._store.set(f"{self._session}/late", late)
            time.sleep(_EXIT_DELAY + self._longest_pause - _POLL_INTERVALS[1])
        raise Timeout(f"init: rank {late} did not arrive within {self._timeout:g} s")


class BlockingStoreRendezvous(StoreRendezvous):
    """A rendezvous through a custom store that offers only what Gloo needs: set(), get() and wait().

    Its ranks cannot look for a key without waiting for it, so they cannot say who is late.
    """

    def allgather(self, data: bytes) -> list[bytes]:
        with self._translating_store_errors():
            self._session = self._session or self._open_session()
            prefix = f"{self._session}/{self._round}"
            self._store.set(f"{prefix}/{self.rank}", data)
            gathered = [self._get(f"{prefix}/{rank}") for rank in range(self.size)]
            self._pending_ack_prefix = f"{prefix}/read"
            if not self._in_series:
                self._await_readers()
        self._round += 1
        return gathered

    def _wait(self, keys: list[str], find_late: Callable[[], list[int]], answer: bool = False) -> None:
        for key in keys:
            self._get(key)

    def _get(self, key: str) -> bytes:
        self._store.wait([key], timedelta(seconds=min(self._timeout, 1e8)))
        return bytes(self._store.get(key))

    def _open_session(self) -> str:
        """Returns the session name, which rank 0 picks and the other ranks read from the store.

        Keys may be stale, so each rank writes a new nonce, accepts only a reply that contains this nonce, and then
        acknowledges the reply.
        """
        note(State.BEGINNING)
        nonce, end = os.urandom(16).hex(), time.monotonic() + self._timeout
        if self.rank:
            self._store.set(f"greeting/{self.rank}", nonce)
            while not (reply := self._get(f"reply/{self.rank}").decode()).startswith(nonce):
                self._sleep_or_time_out(end, 0)
            self._store.set(f"greeting/{self.rank}", session := reply.removeprefix(nonce))
            return session
        for rank in range(1, self.size):
            while (greeting := self._get(f"greeting/{rank}").decode()) != nonce:
                self._store.set(f"reply/{rank}", greeting + nonce)
                self._sleep_or_time_out(end, rank)
        return nonce

    def _sleep_or_time_out(self, end: float, awaited: int) -> None:
        if time.monotonic() > end:
            self._give_up(str(self.world_rank(awaited)))
        time.sleep(_SHORT_WAIT)


def _innermost_store(store: Any) -> Any:
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return store


def rendezvous_for(store: Any) -> type[StoreRendezvous]:
    """Returns the rendezvous class that can work with a torch store."""
    if type(_innermost_store(store)).__name__ in (
        "TCPStore",
        "FileStore",
        "HashStore",
    ):  # Asking would cost a round trip.
        return StoreRendezvous
    try:
        store.check(["check"])
    except RuntimeError, AttributeError:  # NotImplementedError is one, and so is a call of a pure virtual function.
        return BlockingStoreRendezvous
    return StoreRendezvous


def at_environments_store(timeout: float) -> StoreRendezvous:
    """Returns the rendezvous of the ranks that torchrun started, at the store that the environment names."""
    try:
        import torch.distributed as dist
    except ImportError:
        raise TransportError(
            "init: RANK, WORLD_SIZE and MASTER_ADDR are set as by torchrun, but torch, whose store they name, "
            "cannot be imported"
        ) from None

    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    limit = timedelta(seconds=min(timeout, 1e8))
    try:
        # The store would only count the missing ranks, whereas the rendezvous can name them.
        store = dist.TCPStore(host, port, size, False, limit, wait_for_workers=False, multi_tenant=True)
    except RuntimeError as error:  # DistNetworkError and the like append a C++ stack trace to the message.
        reason = str(error).partition("\n")[0]
        raise Timeout(
            f"init: rank {rank} could not connect to torchrun's store at {host}:{port} within {timeout:g} s: {reason}"
            + f"; {LISTENER_REMEDIES}" * (not is_loopback(host))
        ) from None
    return StoreRendezvous(dist.PrefixStore("pycoll", store), rank, size, timeout)


def at_default_store(dist: Any, timeout: float) -> StoreRendezvous:
    """Returns a rendezvous through the store of torch's default process group.

    It avoids that group's object collectives, which would unpickle data from the network.
    """
    store = dist.PrefixStore("pycoll-world", dist.distributed_c10d._get_default_store())
    return rendezvous_for(store)(store, dist.get_rank(), dist.get_world_size(), timeout)
