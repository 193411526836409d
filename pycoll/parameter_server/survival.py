"""What becomes of shards when ranks are lost: their copies answer, and get copies of their own."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..errors import Error
from ..runtime.membership.recovery import Recovery
from ..runtime.messages.pickling import dumps, loads
from .dispatcher import Dispatcher
from .holders import Holders
from .meeting import Meeting
from .protocol import Forwarded
from .server import Server


@dataclass
class _Arrangement:
    """Who has which shard from now on, and what this rank gets of them."""

    comm: Any  # On which it was made.
    of: dict[int, list[int]]
    received: dict[int, Dispatcher] = field(default_factory=dict)


class Survival:
    """Of one rank's part in a parameter server.

    No push that was answered is lost: the copy had it. Pushes that were not are made again by their workers; they are
    numbered, so that none counts twice.
    """

    def __init__(self, holders: Holders, recovery: Recovery) -> None:
        self.meeting = Meeting(self._regroup, lambda: holders.comm.timeout)
        self.server: Server | None = None
        self._holders, self._recovery = holders, recovery

    def _regroup(self) -> None:
        """Collective over those that are left. Nobody else uses the communicator of this rank meanwhile."""
        self._recovery.shrink()
        self._holders.move(self._recovery.comm)
        arranged = None
        while arranged is None or arranged.comm is not self._holders.comm:  # One may stand despite a further loss.
            arranged = self._recovery.run(self._arrange, regroup=self._holders.move)
            self._adopt(arranged)

    def _adopt(self, arranged: _Arrangement) -> None:
        self._holders.replicas = arranged.of
        if self.server:
            self.server.dispatchers.update(arranged.received)
            self.server.copies.forget()

    def _arrange(self) -> _Arrangement:
        """Brings copies up to date, and makes those that are missing. Collective."""
        left = self._holders.ranks
        arranged = _Arrangement(self._holders.comm, {})
        for shard, before in self._holders.replicas.items():
            its = [rank for rank in before if rank in left]
            if not its:
                ranks = " and ".join(map(str, before))
                raise Error(
                    f"ParameterServer: ranks {ranks} are lost, and with them a shard of the parameters; restart from "
                    "a snapshot"
                )
            if len(its) == 2:
                self._send(its, lambda shard=shard: self._here().copies.of(shard), self._catch_up)
            arranged.of[shard] = its
        if self.server:
            for dispatcher in self.server.dispatchers.values():
                dispatcher.go_on(left)
        servers = [server for server in self._holders.servers if server in left]
        for shard, its in arranged.of.items():
            if len(its) == 1 and len(servers) > 1:
                its.append(servers[(servers.index(its[0]) + 1) % len(servers)])
                take = self._send(its, lambda shard=shard: self._here().dispatchers[shard], lambda got: got)
                if take:
                    arranged.received[shard] = take
        return arranged

    def _here(self) -> Server:
        assert self.server
        return self.server

    def _catch_up(self, requests: list[Forwarded]) -> None:
        for each in requests:
            self._here().dispatchers[each.request.shard].take(each.worker, each.request, lambda _: None)

    def _send(self, ranks: list[int], what: Any, take: Any) -> Any:
        """From the first of two ranks to the other one, who takes it; nothing on all others."""
        comm, own = self._holders.comm, self._holders.own
        if own == ranks[0]:
            content = dumps(what())
            comm.send(np.array([content.size], np.int64), self._holders.place(ranks[1]))
            comm.send(content, self._holders.place(ranks[1]))
        elif own == ranks[1]:
            size = comm.recv(np.empty(1, np.int64), self._holders.place(ranks[0]))
            return take(loads(comm.recv(np.empty(int(size[0]), np.uint8), self._holders.place(ranks[0]))))
        return None
