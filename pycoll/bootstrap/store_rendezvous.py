"""Ranks that meet at a torch.distributed store.

A store may outlive the ranks that wrote to it: torchrun keeps one through all its restarts, a program may destroy a
group and make it again, a file stays after a crash. So what lies there may be old. Rank 0 draws a name for the session,
under which all that follows is written, and the others learn it by an answer that only they can have asked for:

    rank r   hello/r = a name of its own, drawn anew        rank 0   answer/NAME = the session

What a dead rank has said is answered too, and nobody listens; who comes after it says hello with another name.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, NoReturn

from ..environment.rank_state import State, note
from ..errors import Error, Timeout, TransportError
from ..logger import log
from ..torch_versions import STORE, check_torch
from .rendezvous import Rendezvous

_PATIENCE = 10.0  # seconds between two warnings about ranks that have not come
_PAUSES = 0.0002, 0.02  # seconds between two looks at the store: the first, and the longest
_LAST_WORDS = 0.3  # seconds in which the others learn who has not come, before the store may go with rank 0


class StoreRendezvous(Rendezvous):
    """Ranks that share a store.

    world_ranks: what messages call them; their numbers in the group if not given. look: called now and then while this
    rank waits; raises if it waits in vain.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        timeout: float,
        world_ranks: Sequence[int] = (),
        look: Callable[[], None] | None = None,
    ) -> None:
        if not hasattr(store, "check"):
            check_torch(STORE)
        self.rank, self.size = rank, size
        self._store, self._timeout, self._round = store, timeout, 0
        self._world_ranks, self._look = world_ranks or range(size), look
        self._session = ""
        self._answered: dict[int, bytes] = {}  # rank 0: to whom the session was told

    def world_rank(self, rank: int) -> int:
        return self._world_ranks[rank]

    @property
    def session(self) -> str:
        """A name that these ranks share since the first allgather, and that none before them had."""
        return self._session

    def allgather(self, mine: bytes) -> list[bytes]:
        try:
            if not self._session:
                self._session = self._begin()
            here = f"{self._session}/{self._round}"
            keys = {rank: f"{here}/{rank}" for rank in range(self.size)}
            self._store.set(keys[self.rank], mine)
            self._wait(keys, answer=self.rank == 0 and self._round == 0)
            gathered = [bytes(self._store.get(key)) for key in keys.values()]
            # Rank 0 may be the store's host, and this the last round before its program ends.
            self._store.set(f"{here}/read/{self.rank}", b"")
            if self.rank == 0:
                self._wait({rank: f"{here}/read/{rank}" for rank in range(self.size)})
        except Error:
            raise
        except RuntimeError as error:  # DistError and its kin; frames of C++ follow the sentence
            said = str(error).partition("\n")[0]
            raise TransportError(
                f"init: rank {self._name} of {self.size}: the store failed in round {self._round}: {said}"
            ) from None
        self._round += 1
        return gathered

    @property
    def _name(self) -> int:
        return self.world_rank(self.rank)

    def _begin(self) -> str:
        """The session's name."""
        note(State.BEGINNING)
        log.info("init: rank %d waits for the others", self._name)
        mine = uuid.uuid4().hex
        if self.rank == 0:
            return mine
        self._store.set(f"hello/{self.rank}", mine)
        self._wait({0: f"answer/{mine}"})
        return bytes(self._store.get(f"answer/{mine}")).decode()

    def _answer(self, keys: Mapping[int, str]) -> None:
        """Tells the session to those who have said hello since the last look. keys: what each writes when it knows."""
        for rank, key in keys.items():
            if rank == 0 or not self._store.check([f"hello/{rank}"]):
                continue
            hello = bytes(self._store.get(f"hello/{rank}"))
            # Who is here already, and says hello again, means the next group.
            if hello != self._answered.get(rank) and not self._store.check([key]):
                self._store.set(f"answer/{hello.decode()}", self._session)
                self._answered[rank] = hello

    def _wait(self, keys: Mapping[int, str], answer: bool = False) -> None:
        """Until each rank has written its key. Says who is late, now and then, and who has not come at the deadline."""
        begin = time.monotonic()
        warning, (pause, longest) = begin + _PATIENCE, _PAUSES
        while not self._store.check(list(keys.values())):
            if answer:
                self._answer(keys)
            if self._look:
                self._look()
            if self._session and self._store.check([f"{self._session}/late"]):
                self._give_up(bytes(self._store.get(f"{self._session}/late")).decode())
            now = time.monotonic()
            if now > min(warning, begin + self._timeout):
                late = ", ".join(str(self.world_rank(r)) for r, key in keys.items() if not self._store.check([key]))
                if not late:  # they came just now
                    continue
                if now > begin + self._timeout:
                    self._give_up(late)
                log.warning("init: rank %d waits for rank %s", self._name, late)
                warning = now + _PATIENCE
            time.sleep(pause)
            pause = min(2 * pause, longest)

    def _give_up(self, late: str) -> NoReturn:
        if self._session:
            with suppress(RuntimeError):  # the store is gone
                self._store.set(f"{self._session}/late", late)
            time.sleep(_LAST_WORDS)
        raise Timeout(f"init: rank {late} has not come within {self._timeout:g} s")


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
            f"init: rank {rank} found no store of torchrun at {host}:{port} within {timeout:g} s: {said}"
        ) from None
    return StoreRendezvous(dist.PrefixStore("pycoll", store), rank, size, timeout)
