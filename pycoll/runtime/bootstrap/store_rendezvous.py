"""Ranks that meet at a torch.distributed store.

A store may outlive the ranks that wrote to it: torchrun keeps one through all its restarts, a program may destroy a
group and make it again, a file stays after a crash. So what lies there may be old. Rank 0 draws a name for the session,
under which all that follows is written, and the others learn it by an answer that only they can have asked for:

    rank r   hello/r = a name of its own, drawn anew        rank 0   answer/NAME = the session

What a dead rank has said is answered too, and nobody listens; who comes after it says hello with another name.

More than 16 ranks form a tree. A parent answers its children, and writes their bytes with its own. Rank 0 writes those
of all under one key, so a rank reads a few keys in a round, however many ranks there are.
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
from .rendezvous import DEGREE, FEW, Rendezvous, listed

_PATIENCE = 10.0  # seconds between two warnings about ranks that have not come
_PAUSES = 0.0002, 0.02  # seconds between two looks at the store: the first, and the longest
_LATENESS = 1 / 16  # of the time that one of few ranks has waited: by so much it may oversleep
_BRIEF = 0.005  # seconds of a wait in which a rank does not ask yet whether it waits in vain
_LOOKS = 4000  # a second by all ranks together, where they are so many that the longest pause is too short
_LAST_WORDS = 0.3  # seconds in which the others learn who has not come, before the store may go with rank 0


class StoreRendezvous(Rendezvous):
    """Ranks that share a store.

    world_ranks: what messages call them; their numbers in the group if not given. look: called now and then while this
    rank waits; raises if it waits in vain. session: one that all ranks know already, and that none has used.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        timeout: float,
        world_ranks: Sequence[int] = (),
        look: Callable[[], None] | None = None,
        session: str = "",
    ) -> None:
        self.rank, self.size = rank, size
        self.hosts = [inner.host] if type(inner := _innermost(store)).__name__ == "TCPStore" else []
        self._store, self._timeout, self._round = store, timeout, 0
        self._world_ranks, self._look = world_ranks or range(size), look
        self._session, self._tells_session = session, not session
        self._in_series, self._unread = False, ""  # the keys by which rank 0 has yet to see that all have read a round
        self._answered: dict[int, bytes] = {}  # to whom the session was told
        self._degree, self._longest = size if size <= FEW else DEGREE, max(_PAUSES[1], size / _LOOKS)

    def world_rank(self, rank: int) -> int:
        return self._world_ranks[rank]

    @property
    def session(self) -> str:
        """A name that these ranks share since the first allgather, and that none before them had."""
        return self._session

    def allgather(self, mine: bytes) -> list[bytes]:
        self._unread = ""  # Who comes to this round has read the last one.
        with self._store_errors():
            if not self._session:
                self._session = self._begin()
            here = f"{self._session}/{self._round}"
            gathered = self._gather_few(here, mine) if self.size <= FEW else self._gather_by_tree(here, mine)
            if not self._in_series:
                self._await_readers()
        self._round, self._tells_session = self._round + 1, False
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
        with self._store_errors():
            self._await_readers()

    @contextmanager
    def _store_errors(self) -> Iterator[None]:
        try:
            yield
        except Error:
            raise
        except RuntimeError as error:  # DistError and its kin; frames of C++ follow the sentence
            said = str(error).partition("\n")[0]
            raise TransportError(
                f"init: rank {self._name} of {self.size}: the store failed in round {self._round}: {said}"
            ) from None

    def _gather_few(self, here: str, mine: bytes) -> list[bytes]:
        store, others = self._store, [f"{here}/{rank}" for rank in range(self.size) if rank != self.rank]
        if not others:
            return [mine]
        store.set(f"{here}/{self.rank}", mine)
        self._wait(others, lambda: self._lacking(here), answer=self._tells_session)
        gathered = [bytes(store.get(key)) for key in others]
        gathered.insert(self.rank, mine)
        self._unread = f"{here}/read"
        return gathered

    def _await_readers(self) -> None:
        """Rank 0 may be the store's host, and this the last round before its program ends."""
        folder, self._unread = self._unread, ""
        if folder and self.rank:
            self._store.set(f"{folder}/{self.rank}", b"")
        elif folder:
            self._wait([f"{folder}/{rank}" for rank in range(1, self.size)], lambda: self._lacking(folder)[1:])

    def _gather_by_tree(self, here: str, mine: bytes) -> list[bytes]:
        store, late = self._store, partial(self._late_below, here, 0)
        below = [f"{here}/subtree/{child}" for child in self._children(self.rank)]
        store.set(f"{here}/{self.rank}", b"")
        if below:
            self._wait(below, late, answer=self._tells_session)
        records = pack_record(self.rank, mine) + b"".join(bytes(store.get(key)) for key in below)
        if self.rank:
            store.set(f"{here}/subtree/{self.rank}", records)
            self._wait([f"{here}/all"], lambda: late() or [0])
            gathered = unpack_all(bytes(store.get(f"{here}/all")), self.size)
        else:
            gathered = in_order(records, self.size)
            store.set(f"{here}/all", pack_all(gathered))
        store.set(f"{here}/read/{self.rank}", b"")
        if store.add(f"{here}/readers", 1) == self.size:
            store.set(f"{here}/done", b"")
        if self.rank == 0:
            self._wait([f"{here}/done"], lambda: self._lacking(f"{here}/read"))
        return gathered

    def _children(self, rank: int) -> range:
        return range(self._degree * rank + 1, min(self._degree * (rank + 1) + 1, self.size))

    def _parent(self, rank: int) -> int:
        return (rank - 1) // self._degree

    # ---- Who is late

    def _lacking(self, folder: str) -> list[int]:
        return [rank for rank in range(self.size) if not self._store.check([f"{folder}/{rank}"])]

    def _late_below(self, here: str, rank: int) -> list[int]:
        """Those that hold up a subtree. Ranks below one that has not come cannot have learned the session."""
        if not self._store.check([f"{here}/{rank}"]):
            return [rank]
        waited_for = [child for child in self._children(rank) if not self._store.check([f"{here}/subtree/{child}"])]
        return [late for child in waited_for for late in self._late_below(here, child) or [child]]

    def _late_above(self) -> list[int]:
        """The nearest rank above this one that does not wait for the session itself."""
        rank = self._parent(self.rank)
        while rank and self._store.check([f"hello/{rank}"]):
            if self._store.check([f"answer/{bytes(self._store.get(f'hello/{rank}')).decode()}"]):
                break
            rank = self._parent(rank)
        return [rank]

    # ---- The session

    @property
    def _name(self) -> int:
        return self.world_rank(self.rank)

    def _begin(self) -> str:
        """The session's name."""
        note(State.BEGINNING)
        log.info("init: rank %d is waiting for the other ranks", self._name)
        mine = os.urandom(16).hex()
        if self.rank == 0:
            return mine
        self._store.set(f"hello/{self.rank}", mine)
        self._wait([f"answer/{mine}"], self._late_above)
        return bytes(self._store.get(f"answer/{mine}")).decode()

    def _answer(self) -> None:
        """Tells the session to the children that have said hello since the last look."""
        for rank in self._children(self.rank):
            if not self._store.check([f"hello/{rank}"]):
                continue
            hello = bytes(self._store.get(f"hello/{rank}"))
            # Who is here already, and says hello again, means the next group.
            if hello != self._answered.get(rank) and not self._store.check([f"{self._session}/0/{rank}"]):
                self._store.set(f"answer/{hello.decode()}", self._session)
                self._answered[rank] = hello

    def _wait(self, keys: list[str], find_late: Callable[[], list[int]], answer: bool = False) -> None:
        """Until the keys are written. Says who is late, now and then, and who has not come at the deadline."""
        begin = time.monotonic()
        warning, pause = begin + _PATIENCE if self.size <= FEW or self.rank <= DEGREE else math.inf, _PAUSES[0]
        while not self._store.check(keys):
            now = time.monotonic()
            if answer and (now - begin > _BRIEF or len(self._answered) < len(self._children(self.rank))):
                self._answer()
            if now - begin > _BRIEF:
                if self._look:
                    self._look()
                if self._session and self._store.check([f"{self._session}/late"]):
                    self._give_up(bytes(self._store.get(f"{self._session}/late")).decode())
            if now > min(warning, begin + self._timeout):
                late = listed(map(self.world_rank, find_late()))
                if self._store.check(keys):  # they came just now
                    return
                if now > begin + self._timeout:
                    self._give_up(late)
                log.warning("init: rank %d is waiting for rank %s", self._name, late)
                warning = now + _PATIENCE
            time.sleep(pause if self.size > FEW else min(_LATENESS * (now - begin), self._longest))
            pause = min(2 * pause, self._longest)

    def _give_up(self, late: str) -> NoReturn:
        if self._session:
            with suppress(RuntimeError):  # the store is gone
                self._store.set(f"{self._session}/late", late)
            time.sleep(_LAST_WORDS + self._longest - _PAUSES[1])
        raise Timeout(f"init: rank {late} did not arrive within {self._timeout:g} s")


class BlockingStoreRendezvous(StoreRendezvous):
    """For a store that a program has written for Gloo, which calls only set(), get() and wait().

    Its ranks cannot look for a key without waiting for it, so they cannot say who is late.
    """

    def allgather(self, mine: bytes) -> list[bytes]:
        with self._store_errors():
            self._session = self._session or self._begin()
            here = f"{self._session}/{self._round}"
            self._store.set(f"{here}/{self.rank}", mine)
            gathered = [self._get(f"{here}/{rank}") for rank in range(self.size)]
            self._unread = f"{here}/read"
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

    def _begin(self) -> str:
        """Keys may be old, so a rank greets with a new name, and confirms the session that comes with that name."""
        note(State.BEGINNING)
        mine, end = os.urandom(16).hex(), time.monotonic() + self._timeout
        if self.rank:
            self._store.set(f"greeting/{self.rank}", mine)
            while not (reply := self._get(f"reply/{self.rank}").decode()).startswith(mine):
                self._pause(end, 0)
            self._store.set(f"greeting/{self.rank}", session := reply.removeprefix(mine))
            return session
        for rank in range(1, self.size):
            while (greeting := self._get(f"greeting/{rank}").decode()) != mine:
                self._store.set(f"reply/{rank}", greeting + mine)
                self._pause(end, rank)
        return mine

    def _pause(self, end: float, awaited: int) -> None:
        if time.monotonic() > end:
            self._give_up(str(self.world_rank(awaited)))
        time.sleep(_BRIEF)


def _innermost(store: Any) -> Any:
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return store


def rendezvous_for(store: Any) -> type[StoreRendezvous]:
    """The class that can work with one of torch's stores."""
    if type(_innermost(store)).__name__ in ("TCPStore", "FileStore", "HashStore"):  # Asking would cost a round trip.
        return StoreRendezvous
    try:
        store.check(["check"])
    except RuntimeError, AttributeError:  # NotImplementedError is one, and so is a call of a pure virtual function.
        return BlockingStoreRendezvous
    return StoreRendezvous


def at_environments_store(timeout: float) -> StoreRendezvous:
    """The ranks that torchrun started, by the store that the environment names."""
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
        # Who is missing we see ourselves, and can name: the store would only count.
        store = dist.TCPStore(host, port, size, False, limit, wait_for_workers=False, multi_tenant=True)
    except RuntimeError as error:  # DistNetworkError and its kin; frames of C++ follow the sentence
        said = str(error).partition("\n")[0]
        raise Timeout(
            f"init: rank {rank} could not connect to torchrun's store at {host}:{port} within {timeout:g} s: {said}"
            + f"; {LISTENER_REMEDIES}" * (not is_loopback(host))
        ) from None
    return StoreRendezvous(dist.PrefixStore("pycoll", store), rank, size, timeout)


def at_default_store(dist: Any, timeout: float) -> StoreRendezvous:
    """The ranks of torch.distributed's default group, by its store. That group's own collectives would load pickles."""
    store = dist.PrefixStore("pycoll-world", dist.distributed_c10d._get_default_store())
    return rendezvous_for(store)(store, dist.get_rank(), dist.get_world_size(), timeout)
